"""Derive the random numbers in a user's model, such as dropout masks, from a key.

A mini-batch gradient has a key per client, round and step. Under `KeyedRandomMode(key)` dropout,
`torch.rand` and the others are functions of (key, number of the call, element), so that a run has
the same bits in every runtime, for any grouping of clients, and after a resume.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from copy import copy
from functools import cache
from types import FunctionType
from typing import Any, NamedTuple, Self

from torch import Tensor
from torch.overrides import TorchFunctionMode

from fedlocal.objective.randomness.random_ops import (
    COMPOSITE_FUNCTIONS,
    KEYED_FUNCTIONS,
    KeyedStream,
    TrimmedStream,
)
from fedlocal.objective.randomness.seeded_random import (
    mark_draws_as_recomputed,
    raise_explicit_generator_error,
    use_seeded_global_generators,
)
from fedlocal.objective.steps.batch_reader import Trimming
from fedlocal.vectors.trees import Tree, is_absent


class _ActiveModes(threading.local):
    """Thread-local stack of the active `KeyedRandomMode` contexts, with the innermost last."""

    def __init__(self) -> None:
        self.stack: list[KeyedRandomMode] = []


_active = _ActiveModes()


class KeyedRandomMode(TorchFunctionMode):
    """Torch function mode that makes dropout, `torch.rand` and the like depend only on a seed.

    The common random functions are replaced by versions that use no global generator, so their
    results are reproducible, also under `torch.vmap`.

    Args:
        key: The seed, a scalar int64 tensor.
        trimmed: The pair (trimmed length, full length) if trailing padding was cut from the
            sequences. The remaining positions then get the same random numbers as without trimming.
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
            raise_explicit_generator_error(function)
        return draw(self._stream, *args, **keywords)


def capture_rng_for_recomputation() -> Callable[[], AbstractContextManager[None]]:
    """Save the current random state, so that gradient checkpointing can repeat dropout masks.

    Returns:
        A function that creates a context manager. In each such context, the `KeyedRandomMode` that
        is active now, if any, restarts from the saved state.
    """
    start = _active.stack[-1].fork() if _active.stack else None

    @contextmanager
    def replay() -> Iterator[None]:
        with mark_draws_as_recomputed(), nullcontext() if start is None else start.fork():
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


class Randomness(NamedTuple):
    """The modes in which a model or its loss draws random numbers.

    Attributes:
        in_train: Whether random numbers are drawn in train mode, as by dropout.
        in_eval: Whether random numbers are drawn in eval mode.
    """

    in_train: bool
    in_eval: bool


def make_seeded_random_context(
    key: Tree, inputs: Tensor | None, global_rng_function: str, trimming: Trimming | None
) -> AbstractContextManager[object]:
    """Return a context manager in which a model's random numbers depend only on `key`.

    Args:
        key: The seed, a scalar int64 tensor; with (), the context manager does nothing.
        inputs: The model's inputs if trailing padding may have been trimmed from them, else None.
            Trimmed inputs get the same random numbers as untrimmed ones.
        global_rng_function: Name of a random function in the model that needs torch's global
            generators, or "". If it is set, these generators are seeded; otherwise torch's random
            functions are replaced.
        trimming: Lengths to which padded sequences are trimmed; None for no trimming.
    """
    if is_absent(key):
        return nullcontext()
    if trimming is None or inputs is None or inputs.shape[1] not in trimming.lengths:
        return use_seeded_global_generators(key) if global_rng_function else KeyedRandomMode(key)
    return KeyedRandomMode(key, (inputs.shape[1], trimming.context))
