"""Seed torch's generators from a key, for random functions without a keyed implementation.

Generators belong to the process, so such a model trains one client at a time and without a trace.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from threading import RLock
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from fedlocal.utils.torch_private import LightweightDispatchMode

# The generators are global, so only one thread at a time may seed and use them.
_LOCK = RLock()
_IS_REPEATING = ContextVar("is_repeating", default=False)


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


@contextmanager
def mark_draws_as_recomputed() -> Iterator[None]:
    """Mark the random numbers drawn in this context as a repetition of the forward pass.

    Gradient checkpointing recomputes layers in this context, so that `GlobalRngUseDetector` does
    not report their dropout as new randomness.
    """
    token = _IS_REPEATING.set(True)
    try:
        yield
    finally:
        _IS_REPEATING.reset(token)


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
            raise_explicit_generator_error(function)
        outcome, draws = _call_and_detect_rng_use(self._device, function, args, keywords)
        if draws:
            self.functions.append(function)
        return outcome


class GlobalRngUseDetector(LightweightDispatchMode):
    """Context manager that detects whether any operation uses torch's global random generators.

    It checks each operation, also in the backward pass. There, activation checkpointing draws
    random numbers and then restores the generators, which would otherwise go unnoticed.

    Attributes:
        has_drawn: Whether any operation has drawn random numbers, outside of
            `mark_draws_as_recomputed`.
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


def raise_explicit_generator_error(function: Any) -> None:
    """Raise the ValueError for a torch `function` that was given an explicit `torch.Generator`.

    A run does not control the state of such a generator, so it could not reproduce the results.
    """
    raise ValueError(
        f"{function.__name__} draws from a torch.Generator of its own, which a run cannot"
        " reproduce; leave the generator out: fedlocal gives each client and step its own"
        " generator"
    )
