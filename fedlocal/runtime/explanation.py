"""Explain on the console how a run's clients were executed.

`Result.executor` and the summary keep the short form, whose words are the values of
`runtime.executor` and `runtime.program`.
"""

import re

# Parts of the short form and their wording on the console, in the order of their replacement.
_WORDINGS = (
    (r"vectorised: 1 client at once", "1 client trains at a time"),
    (r"vectorised: (\d+ clients) at once", r"\1 train together, batched by torch.vmap"),
    (r"chunked: (\d+ groups of (up to )?\d+ clients)", r"\1, each batched by torch.vmap"),
    (r"sequential: (\d+ clients)(?=[^;]*in parallel threads)", r"\1 train separately"),
    (r"sequential: (\d+ clients)", r"\1 train one after another"),
    (r", whose batches differ in size", ", because their mini-batches differ in size"),
    (r"one client at a time: ", "clients are not batched: "),
    (r"local steps recorded", "the local step is traced once and replayed"),
    (r"local steps compiled", "the local step is traced once and compiled"),
    (r"eagerly, as they cannot be recorded", "without tracing, because the tracing failed"),
    (r"local steps run eagerly, as ", "local steps run without tracing, because "),
    (r"local steps run eagerly", "local steps run without tracing"),
)


def explain_execution(about: str) -> str:
    """Return the console's line for `Runner.about`.

    >>> explain_execution("sequential: 3 clients; local steps run eagerly")
    'execution: 3 clients train one after another; local steps run without tracing'
    """
    for short, wording in _WORDINGS:
        about = re.sub(short, wording, about)
    return f"execution: {about}"
