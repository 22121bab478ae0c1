"""Notice that a hook reads `Method.lr`."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

_on_read = ContextVar[Callable[[], None] | None]("on_rate_read", default=None)


def read_attribute(method: object, name: str) -> Any:
    """Return an attribute and report reads of `lr`; a subclass's field would hide a property."""
    if name == "lr" and (on_read := _on_read.get()):
        on_read()
    return object.__getattribute__(method, name)


@contextmanager
def report_rate_reads(on_read: Callable[[], None] | None) -> Iterator[None]:
    """Call a function whenever the block reads a method's `lr`."""
    token = _on_read.set(on_read)
    try:
        yield
    finally:
        _on_read.reset(token)
