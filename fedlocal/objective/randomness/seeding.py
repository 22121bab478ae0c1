"""Derive the random numbers in a user's model, such as dropout masks, from a key.

A mini-batch gradient has a key per client, round and step. Under `KeyedRandomMode(key)` dropout,
`torch.rand` and the others are functions of (key, number of the call, element), so that a run has
the same bits in every runtime, for any grouping of clients, and after a resume.

For a random function without a keyed implementation, the key seeds torch's generators. These belong
to the process, so such a model trains one client at a time and without a trace.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from copy import copy
from functools import cache
from threading import RLock
from types import FunctionType
from typing import Any, NamedTuple, Self

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from fedlocal.objective.randomness.random_ops import (
    COMPOSITE_FUNCTIONS,
    KEYED_FUNCTIONS,
    KeyedStream,
    TrimmedStream,
)
from fedlocal.objective.steps.batch_reader import Trimming
from fedlocal.utils.torch_private import LightweightDispatchMode
from fedlocal.vectors.trees import Tree, is_absent

# The generators are global, so only one thread at a time may seed and use them.
_LOCK = RLock()
_IS_REPEATING = ContextVar("is_repeating", default=False)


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
            _raise_explicit_generator_error(function)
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
        # `GlobalRngUseDetector` must not report the repeated dropout as new randomness.
        with _IS_REPEATING.set(True), nullcontext() if start is None else start.fork():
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


@contextmanager
def use_seeded_global_generators(
    key: Tensor, seeded_device: torch.device | None = None
) -> Iterator[None]:
    """Seed torch's global random generators inside the context; restore their state on exit.

    Args:
        key: The seed, a scalar int64 tensor. Its value is read, which is impossible inside vmap or
            a trace.
        seeded_device: The device whose generator is seeded in addition to the CPU's; by default the
            device of `key`.
    """
    devices = {torch.device("cpu"), seeded_device or key.device}
    with _LOCK:
        before = {device: _get_rng_state(device) for device in devices}
        try:
            for device in devices:
                _set_rng_state(device, torch.Generator(device).manual_seed(int(key)).get_state())
            yield
        finally:
            for device, state in before.items():
                _set_rng_state(device, state)


def _get_rng_state(device: torch.device) -> Tensor:
    """Return the state of torch's global random generator for a device."""
    if device.type == "cpu":
        return torch.get_rng_state()
    module = torch.get_device_module(device)
    return module.get_rng_state() if device.type == "mps" else module.get_rng_state(device)


def _set_rng_state(device: torch.device, state: Tensor) -> None:
    """Set the state of torch's global random generator for a device."""
    if device.type == "cpu":
        torch.set_rng_state(state)
        return
    module = torch.get_device_module(device)
    if device.type == "mps":
        module.set_rng_state(state)
    else:
        module.set_rng_state(state, device)


class RandomFunctionLog(TorchFunctionMode):
    """Context manager that records which torch functions use the global random generators.

    A call that passes its own `torch.Generator` raises ValueError.

    Attributes:
        functions: The functions, in the order of the calls.
    """

    def __init__(self, device: torch.device) -> None:
        super().__init__()
        self._device = device
        self.functions: list[Any] = []

    def __torch_function__(
        self, function: Any, types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        """Call the function, and record it if it draws random numbers."""
        keywords = kwargs or {}
        if any(isinstance(each, torch.Generator) for each in (*args, *keywords.values())):
            _raise_explicit_generator_error(function)
        outcome, draws = _call_and_detect_rng_use(self._device, function, args, keywords)
        if draws:
            self.functions.append(function)
        return outcome


class GlobalRngUseDetector(LightweightDispatchMode):
    """Context manager that detects whether any operation uses torch's global random generators.

    It checks each operation, also in the backward pass. There, activation checkpointing draws
    random numbers and then restores the generators, which would otherwise go unnoticed.

    Attributes:
        has_drawn: Whether any operation has drawn random numbers, outside of the replays of
            `capture_rng_for_recomputation`.
    """

    def __init__(self, device: torch.device) -> None:
        super().__init__()
        self._device = device
        self.has_drawn = False

    def __torch_dispatch__(
        self, operation: Any, types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        """Call the operation, and record whether it draws random numbers."""
        outcome, draws = _call_and_detect_rng_use(self._device, operation, args, kwargs or {})
        self.has_drawn |= draws and not _IS_REPEATING.get()
        return outcome


def _call_and_detect_rng_use(
    device: torch.device, function: Any, args: Any, kwargs: dict[str, Any]
) -> tuple[Any, bool]:
    """Call a function; return (its result, whether it drew random numbers).

    Draws are detected as a change in torch's global generator of the CPU or of `device`.
    """
    devices = {torch.device("cpu"), device}
    before = [_get_rng_state(each) for each in devices]
    outcome = function(*args, **kwargs)
    return outcome, not all(map(torch.equal, before, map(_get_rng_state, devices), strict=True))


def _raise_explicit_generator_error(function: Any) -> None:
    """Raise the ValueError for a torch `function` that was given an explicit `torch.Generator`.

    A run does not control the state of such a generator, so it could not reproduce the results.
    """
    raise ValueError(
        f"{function.__name__} draws from a torch.Generator of its own, which a run cannot"
        " reproduce; leave the generator out: fedlocal gives each client and step its own"
        " generator"
    )
