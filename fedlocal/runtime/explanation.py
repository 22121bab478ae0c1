"""Explain how a run's clients were executed, and why their steps are not traced.

`Result.executor` and the summary keep the short form, whose words are the values of
`runtime.executor` and `runtime.program`.
"""

import re

from fedlocal.rounds.trace_status import describe_faulty_trace_rounds
from fedlocal.runtime.tracing.trace import NotTraceable, shorten_error
from fedlocal.runtime.tracing.traced_function import TraceMismatch

# The reason to stop tracing, and the rounds that may be affected.
TraceFailure = tuple[str, range]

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


def format_execution_notice(description: str) -> str:
    """Reword the terse description of how clients are trained (`Runner.about`) for the console.

    >>> format_execution_notice("sequential: 3 clients; local steps run eagerly")
    'execution: 3 clients train one after another; local steps run without tracing'
    """
    for short, wording in _WORDINGS:
        description = re.sub(short, wording, description)
    return f"execution: {description}"


def explain_trace_failure(
    error: Exception, round_number: int, last_trained_round: int
) -> TraceFailure:
    """Explain why an error makes a run fall back from traced to eager local steps.

    Args:
        error: The error from tracing a step, or from running or checking its trace.
        round_number: The current round, counted from 1.
        last_trained_round: The latest round in which any clients finished training. It tells
            whether the current round has already used the trace.

    Returns:
        The reason, and the range of rounds whose results may come from an incorrect trace.
    """
    if isinstance(error, NotTraceable):
        return f"they cannot be recorded: {error}", range(0)
    if not isinstance(error, TraceMismatch):
        return f"a trace failed in round {round_number}: {shorten_error(error)}", range(0)
    # In the first round, each finished group has just had its own graphs checked.
    affected = range(error.first_affected, round_number + (1 < round_number == last_trained_round))
    reason = f"the traced and the eager result for {error} differ in round {round_number}"
    return reason + describe_faulty_trace_rounds(affected), affected
