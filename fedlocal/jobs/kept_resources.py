"""Keep a resource that is slow to start, such as an engine, for a command's next job."""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple, Protocol, TypeVar


class Resource(Protocol):
    """An object that must be closed."""

    def close(self) -> None: ...


R = TypeVar("R", bound=Resource)


class _Scope(NamedTuple):
    """The resources of a command by their class, and the process and stack that close them."""

    resources: dict[type, Any]
    process_id: int
    exits: ExitStack


_scope = ContextVar[_Scope | None]("kept_resources", default=None)


@contextmanager
def keep_resources_across_jobs() -> Iterator[None]:
    """Let the jobs within the context share resources, and close these at its end."""
    with ExitStack() as exits:
        exits.callback(_scope.reset, _scope.set(_Scope({}, os.getpid(), exits)))
        yield


def find_kept_resource(kind: type[R]) -> R | None:
    """Return the command's instance of a class, which the first call creates.

    The result is None where nothing would close the instance: outside of
    `keep_resources_across_jobs`, and in a forked process.
    """
    scope = _scope.get()
    if scope is None or scope.process_id != os.getpid():
        return None
    if kind not in scope.resources:
        scope.resources[kind] = kind()
        scope.exits.callback(scope.resources[kind].close)
    return scope.resources[kind]
