"""Detect whether a hook reads the learning rate `Method.lr`."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

_on_read = ContextVar[Callable[[], None] | None]("on_rate_read", default=None)


def getattr_tracking_lr_reads(method: object, name: str) -> Any:
    """Return an attribute of a `fedlocal.Method`, and notify a listener if it is `lr`.

    This implements `Method.__getattribute__`, so that a run can warn of a method that never reads
    its learning rate. `listen_for_lr_reads` installs the listener. A property cannot do this,
    because a subclass's dataclass field would hide it.
    """
    if name == "lr" and (on_read := _on_read.get()):
        on_read()
    return object.__getattribute__(method, name)


@contextmanager
def listen_for_lr_reads(on_read: Callable[[], None] | None) -> Iterator[None]:
    """Call `on_read` whenever the block reads `Method.lr`; None turns the reports off."""
    token = _on_read.set(on_read)
    try:
        yield
    finally:
        _on_read.reset(token)
