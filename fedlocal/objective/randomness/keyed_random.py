"""Derive the random numbers in a user's model, such as dropout masks, from a key.

A mini-batch gradient has a key per client, round and step. Under `KeyedRandomMode(key)` dropout, `torch.rand`
and the others are functions of (key, number of the call, element), so that a run has the same bits
in every runtime, for any grouping of clients, and after a resume.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from copy import copy
from functools import cache
from types import FunctionType
from typing import Any, Self

from torch import Tensor
from torch.overrides import TorchFunctionMode

from fedlocal.objective.randomness.random_ops import COMPOSITE_FUNCTIONS, KEYED_FUNCTIONS
from fedlocal.objective.randomness.random_stream import KeyedStream, TrimmedStream
from fedlocal.objective.randomness.seeded_random import mark_replayed_draws, refuse_generator


class _ActiveModes(threading.local):
    """The `KeyedRandomMode` modes that a thread has entered."""

    def __init__(self) -> None:
        self.stack: list[KeyedRandomMode] = []


_active = _ActiveModes()


class KeyedRandomMode(TorchFunctionMode):
    """Torch function mode in which all random numbers are derived from a key.

    Args:
        key: Key, int64 [].
        trimmed: Trimmed and untrimmed sequence length; a trimmed sequence gets the random numbers
            of the untrimmed sequence.
    """

    def __init__(self, key: Tensor, trimmed: tuple[int, int] | None = None) -> None:
        super().__init__()
        self._stream = KeyedStream(key) if trimmed is None else TrimmedStream(key, *trimmed)

    def __enter__(self) -> Self:
        _active.stack.append(self)
        return super().__enter__()

    def __exit__(self, *error: Any) -> None:
        _active.stack.pop()
        super().__exit__(*error)

    def fork(self) -> Self:
        """Return a mode that will draw the numbers that this mode draws next."""
        forked = copy(self)
        forked._stream = copy(self._stream)
        return forked

    def __torch_function__(
        self, function: Any, types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        """Replace random functions; call all other functions unchanged."""
        keywords = kwargs or {}
        if function in COMPOSITE_FUNCTIONS:
            with self:
                return _copy_without_override_check(function)(*args, **keywords)
        draw = KEYED_FUNCTIONS.get(function)
        if draw is None:
            return function(*args, **keywords)
        if keywords.pop("generator", None) is not None:
            refuse_generator(function)
        return draw(self._stream, *args, **keywords)


def prepare_replay() -> Callable[[], AbstractContextManager[None]]:
    """Return a factory of context managers that replay the keyed random numbers from here on."""
    start = _active.stack[-1].fork() if _active.stack else None

    @contextmanager
    def replay() -> Iterator[None]:
        with mark_replayed_draws(), nullcontext() if start is None else start.fork():
            yield

    return replay


@cache
def _copy_without_override_check(function: FunctionType) -> Callable[..., Any]:
    """Copy a function of torch.nn.functional so that a function mode sees its inner calls.

    The copy skips the check for overrides, which would call the mode in an infinite recursion.
    """
    check_names = [name for name in function.__globals__ if name.startswith("has_torch_function")]
    stubs = {name: lambda *_: False for name in check_names}
    inner = FunctionType(
        function.__code__,
        {**function.__globals__, **stubs},
        function.__name__,
        function.__defaults__,
        function.__closure__,
    )
    inner.__kwdefaults__ = function.__kwdefaults__
    return inner
