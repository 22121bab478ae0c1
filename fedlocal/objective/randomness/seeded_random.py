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

from fedlocal.utils.torch_private import OperationMode

# The generators are global, so only one thread at a time may seed and use them.
_LOCK = RLock()
_IS_REPEATING = ContextVar("is_repeating", default=False)


@contextmanager
def seed_generators(key: Tensor, target: torch.device | None = None) -> Iterator[None]:
    """Seed torch's generators of the CPU and of a device; restore them afterwards.

    Args:
        key: int64, []. Its value is read, which is impossible inside vmap or a trace.
        target: The device; by default that of the key.
    """
    devices = {torch.device("cpu"), target or key.device}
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
def mark_replayed_draws() -> Iterator[None]:
    """Declare that the draws in this context repeat those of the forward pass, keyed or not."""
    token = _IS_REPEATING.set(True)
    try:
        yield
    finally:
        _IS_REPEATING.reset(token)


def _get_rng_state(device: torch.device) -> Tensor:
    """Return the state of torch's generator of a device."""
    if device.type == "cpu":
        return torch.get_rng_state()
    module = torch.get_device_module(device)
    return module.get_rng_state() if device.type == "mps" else module.get_rng_state(device)


def _set_rng_state(device: torch.device, state: Tensor) -> None:
    if device.type == "cpu":
        torch.set_rng_state(state)
        return
    module = torch.get_device_module(device)
    if device.type == "mps":
        module.set_rng_state(state)
    else:
        module.set_rng_state(state, device)


class RandomFunctionLog(TorchFunctionMode):
    """Records the functions of torch that draw from its generators inside the context.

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
            refuse_generator(function)
        outcome, draws = _call_and_detect_draws(self._device, function, args, keywords)
        if draws:
            self.functions.append(function)
        return outcome


class RandomOperationLog(OperationMode):
    """Notes whether an operation draws from torch's generators inside the context.

    It sees the backward pass too, where activation checkpointing draws and restores the generators.

    Attributes:
        has_drawn: Whether any operation has drawn random numbers, outside of `mark_replayed_draws`.
    """

    def __init__(self, device: torch.device) -> None:
        super().__init__()
        self._device = device
        self.has_drawn = False

    def __torch_dispatch__(
        self, operation: Any, types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        """Call the operation, and record whether it draws random numbers."""
        outcome, draws = _call_and_detect_draws(self._device, operation, args, kwargs or {})
        self.has_drawn |= draws and not _IS_REPEATING.get()
        return outcome


def _call_and_detect_draws(
    device: torch.device, function: Any, args: Any, kwargs: dict[str, Any]
) -> tuple[Any, bool]:
    """Call a function; return its result, and whether it advanced one of torch's generators."""
    devices = {torch.device("cpu"), device}
    before = [_get_rng_state(each) for each in devices]
    outcome = function(*args, **kwargs)
    return outcome, not all(map(torch.equal, before, map(_get_rng_state, devices)))


def refuse_generator(function: Any) -> None:
    """Raise ValueError for a call that is given a generator, whose state the run does not have."""
    raise ValueError(
        f"{function.__name__} draws from a torch.Generator of its own, which a run cannot"
        " reproduce; leave the generator out: fedlocal gives each client and step its own"
        " generator"
    )
