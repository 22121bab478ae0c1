"""Keep a resource that is slow to start, such as an engine, for a command's next job."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Protocol


class Resource(Protocol):
    """An object that must be closed."""

    def close(self) -> None: ...


# The id of the command's process, and its resources by their class.
_scope = ContextVar[tuple[int, dict[type, Any]] | None]("kept_resources", default=None)


@contextmanager
def keep_resources_across_jobs() -> Iterator[None]:
    """Let the jobs within the context share resources, and close these at its end."""
    token = _scope.set((os.getpid(), {}))
    try:
        yield
    finally:
        close_kept_resources()
        _scope.reset(token)


def find_kept_resource[R: Resource](kind: type[R]) -> R | None:
    """Return the command's instance of a class, which the first call creates.

    The result is None where nothing would close the instance: outside of
    `keep_resources_across_jobs`, and in a forked process.
    """
    resources = _find_resources()
    if resources is None:
        return None
    if kind not in resources:
        resources[kind] = kind()
    return resources[kind]


def close_kept_resources() -> None:
    """Close the command's resources, which frees their memory for a job that uses none."""
    resources = _find_resources()
    while resources:
        resources.popitem()[1].close()


def _find_resources() -> dict[type, Any] | None:
    owner, resources = _scope.get() or (None, None)
    return resources if owner == os.getpid() else None
