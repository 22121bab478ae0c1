"""Refuse what is known to give a wrong result, unless the user accepts it by name."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from fedlocal.utils.checks import did_you_mean
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# docs/reference/model-checks.md describes each.
DEVIATIONS = (
    "class_lists", "column_names", "copied_targets", "copies", "initial_weights", "joined_lines",
    "missing_codes", "mixed_labels", "model_state", "other_data", "partial_data", "refitting",
    "seen_examples", "similar_names", "split_names", "unmoved_targets", "word_vectors",
)  # fmt: skip

_accepted = ContextVar("accepted_deviations", default=frozenset[str]())
_deferred = ContextVar[list[str] | None]("deferred_refusals", default=None)


class DeviationRefused(ValueError):
    """A run would give another result than its user has asked for."""


@contextmanager
def accept(*names: str) -> Iterator[None]:
    """Let the runs and loaders in a `with` block deviate on purpose, with a warning.

    The command has the setting `accept=[NAME,...]` for this.

    Args:
        *names: The deviations, as their refusals name them.

    Raises:
        ValueError: A name is unknown.

    >>> with accept("similar_names"):
    ...     is_accepted("similar_names"), is_accepted("class_lists")
    (True, False)
    """
    for name in names:
        if name not in DEVIATIONS:
            hint = did_you_mean(str(name), DEVIATIONS)
            raise ValueError(f"accept has no name {name}{hint}; there are {', '.join(DEVIATIONS)}")
    token = _accepted.set(_accepted.get().union(names))
    try:
        yield
    finally:
        _accepted.reset(token)


@contextmanager
def defer_refusals(messages: list[str]) -> Iterator[None]:
    """Append the refusals of a `with` block to `messages`; the caller must raise them later."""
    token = _deferred.set(messages)
    try:
        yield
    finally:
        _deferred.reset(token)


def is_accepted(name: str) -> bool:
    """Return whether the user has accepted a deviation."""
    assert name in DEVIATIONS
    return name in _accepted.get()


def refuse_deviation(name: str, problem: str) -> None:
    """Raise DeviationRefused with a problem and its remedy, or warn if `name` is accepted."""
    if is_accepted(name):
        log.warning("%s (accepted)", problem)
        return
    message = (
        f"{problem}. If this is intended, set accept=[{name}], or in Python use `with"
        f" fedlocal.accept({name!r}):`"
    )
    if (deferred := _deferred.get()) is None:
        raise DeviationRefused(message)
    deferred.append(message)
