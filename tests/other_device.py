"""A device that is not the CPU, for machines without one: tensors with real numbers inside.

`other:0` and `other:1` refuse what GPUs refuse:
- float64 and complex128, as Apple's GPUs (MPS) do, in their words;
- operations that mix their tensors with those of the host, but for single numbers where torch
  allows them; and `.numpy()`.
They draw random numbers from generators of their own. `kernel` is what users' kernels and captured
graphs are on CUDA: it works on the thread's current device only.

It cannot show what depends on the hardware: which operations a device has, how they round, captured
graphs, compiled programs, and memory. `nn.LSTM`, `nn.GRU` and autocast do not run on it.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import cache, partial
from types import SimpleNamespace
from typing import Any
from unittest import mock

import torch
from torch import Tensor, nn
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

NAME = "other"
MISSING = {torch.float64: "float64", torch.complex128: "complex128"}
aten = torch.ops.aten
# These copy between devices, or read indices that are on the host.
BETWEEN = {aten.copy_.default, aten._to_copy.default, aten.index.Tensor, aten.index_put_.default}
BETWEEN |= {aten.index_put.default, aten._unsafe_index.Tensor}
# Single numbers of the host may stand beside tensors of a device here, and in elementwise ones.
NUMBERS = {aten.fill_.Tensor, aten.masked_fill.Tensor, aten.masked_fill_.Tensor}
# Functions that make a tensor without being given one.
FACTORIES = ("empty.memory_format", "empty_strided", "arange", "arange.start", "arange.start_step")
FACTORIES += ("eye", "eye.m", "linspace", "randperm", "scalar_tensor")

_thread = threading.local()
_drawn: dict[int, Tensor] = {}


class OtherTensor(Tensor):
    """A tensor of the device; `held` has its numbers, on the host."""

    held: Tensor
    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]

    @staticmethod
    def __new__(cls, held: Tensor, index: int) -> "OtherTensor":
        made = Tensor._make_wrapper_subclass(  # type: ignore[attr-defined]
            cls,
            held.shape,
            strides=held.stride(),
            storage_offset=held.storage_offset(),
            dtype=held.dtype,
            device=torch.device(NAME, index),
        )
        made.held = held
        return made

    @classmethod
    def __torch_dispatch__(
        cls, operation: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        return _computed(operation, args, kwargs or {})

    def tolist(self) -> Any:
        return self.held.tolist()

    def numpy(self, *, force: bool = False) -> Any:
        if not force:
            raise TypeError(
                f"can't convert {self.device} device type tensor to numpy. Use Tensor.cpu() to copy"
                " the tensor to host memory first."
            )
        return self.detach().cpu().numpy()

    def data_ptr(self) -> int:
        return self.held.data_ptr()

    def untyped_storage(self) -> Any:
        return self.held.untyped_storage()

    def __deepcopy__(self, memo: dict[int, Any]) -> Tensor:
        if id(self) not in memo:
            copy = self.detach().clone()
            is_parameter = isinstance(self, nn.Parameter)
            memo[id(self)] = nn.Parameter(copy, self.requires_grad) if is_parameter else copy
        return memo[id(self)]

    def __repr__(self, **_: Any) -> str:
        return f"{self.held!r} on {NAME}"

    def __reduce_ex__(self, protocol: Any) -> Any:
        # Files are read with a `map_location`.
        return self.held.__reduce_ex__(protocol)


def _check_dtype(dtype: torch.dtype | None) -> None:
    if dtype in MISSING:
        raise TypeError(
            f"Cannot convert a MPS Tensor to {MISSING[dtype]} dtype as the MPS framework doesn't"
            f" support {MISSING[dtype]}. Please use float32 instead."
        )


def _computed(operation: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Compute an operation on the host, and return its result as the device's."""
    tensors: list[Tensor] = []

    def held(tensor: Tensor) -> Tensor:
        tensors.append(tensor)
        return _held(tensor)

    given, named = _each(held, args), {key: _each(held, value) for key, value in kwargs.items()}
    index = _common_index(operation, tensors)
    place = torch.device(kwargs.get("device") or NAME)
    if place.type == NAME and place.index is not None:
        index = place.index
    if "device" in kwargs:
        named["device"] = "cpu"
    draws = torch.Tag.nondeterministic_seeded in operation.tags
    with _generator(index) if draws else nullcontext():
        result = operation(*given, **named)
    _each(lambda t: _check_dtype(t.dtype), result)
    if torch.Tag.inplace_view in operation.tags:
        # The tensor itself takes another shape.
        with torch._C._DisableTorchDispatch():
            return operation(*args, **kwargs)
    if operation._schema.is_mutable:
        known = {id(_held(tensor)): tensor for tensor in tensors}
        return _each(lambda t: known[id(t)], result)
    if place.type == "cpu":
        return result
    return _each(lambda t: OtherTensor(t, index), result)


def _each(function: Any, value: Any) -> Any:
    """Apply a function to the tensors among an operation's arguments or results."""
    if isinstance(value, Tensor):
        return function(value)
    return [_each(function, one) for one in value] if isinstance(value, list | tuple) else value


def _held(tensor: Tensor) -> Tensor:
    return tensor.held if isinstance(tensor, OtherTensor) else tensor


def _common_index(operation: Any, tensors: list[Tensor]) -> int:
    """Return the index of the device on which the operation's tensors are."""
    devices = {t.device for t in tensors if isinstance(t, OtherTensor)}
    if operation not in BETWEEN:
        single = operation in NUMBERS or torch.Tag.pointwise in operation.tags
        devices |= {t.device for t in tensors if t.device.type == "cpu" and (t.dim() or not single)}
        if len(devices) > 1:
            raise RuntimeError(
                "Expected all tensors to be on the same device, but found at least two devices,"
                f" {' and '.join(sorted(map(str, devices)))}! ({operation})"
            )
    return next(iter(devices)).index


@contextmanager
def _generator(index: int) -> Iterator[None]:
    """Let the host's generator be that of the device."""
    before = torch.get_rng_state()
    torch.set_rng_state(_state(index))
    try:
        yield
    finally:
        _drawn[index] = torch.get_rng_state()
        torch.set_rng_state(before)


def _state(device: Any = None) -> Tensor:
    index = device if isinstance(device, int) else getattr(device, "index", None) or 0
    if index not in _drawn:
        _drawn[index] = torch.Generator().manual_seed(1 + index).get_state()
    return _drawn[index].clone()


def _set_state(state: Tensor, device: Any = None) -> None:
    _drawn[getattr(device, "index", None) or 0] = state.clone()


class _AnyGenerator(type):
    def __instancecheck__(cls, instance: Any) -> bool:
        return isinstance(instance, torch._C.Generator)


class _Generator(metaclass=_AnyGenerator):
    """`torch.Generator`, also for this device, where torch has none that is written in Python."""

    def __new__(cls, device: Any = "cpu") -> Any:
        return torch._C.Generator("cpu" if torch.device(device).type == NAME else device)


def current_index() -> int:
    """Return the index of the thread's current device; threads begin with 0."""
    return getattr(_thread, "index", 0)


def kernel(x: Tensor) -> Tensor:
    """Return the tensor, if its device is the thread's current one."""
    if x.device.type == NAME and x.device.index != current_index():
        raise RuntimeError(f"a kernel on {NAME}:{current_index()} got a tensor on {x.device}")
    return x


def _exchange(index: int) -> int:
    before, _thread.index = current_index(), index
    return before


def _made(operation: Any, *args: Any, **kwargs: Any) -> Tensor:
    place = torch.device(kwargs.pop("device", None) or NAME)
    _check_dtype(kwargs.get("dtype"))
    kwargs.pop("pin_memory", None)
    index = current_index() if place.index is None else place.index
    return OtherTensor(operation(*args, **kwargs, device="cpu"), index)


def _copied(source: Tensor, target: Tensor, non_blocking: bool = False) -> Tensor:
    if target.device.type == "cpu":
        _check_dtype(target.dtype)
    _held(target).copy_(_held(source))
    return target


@contextmanager
def present() -> Iterator[None]:
    """Let torch have the device; the thread's current one is then `other:0`.

    torch keeps its name until the process ends.
    """
    _register()
    # What torch cannot be given in Python: a choice of two devices, and generators.
    choices = "setDeviceIndex", "exchangeDevice", "maybeExchangeDevice"
    functions: dict[str, Any] = {f"_accelerator_{name}": _exchange for name in choices}
    functions["_accelerator_synchronizeDevice"] = lambda index: None
    before = current_index()
    # Torch has one thread for the gradients of all of them, unless they are computed in this one.
    with (
        mock.patch.multiple(torch._C, **functions),
        mock.patch.object(torch, "Generator", _Generator),
        mock.patch.object(getattr(torch, NAME), "is_available", lambda: True),
        torch.autograd.set_multithreading_enabled(False),
    ):
        _exchange(0)
        yield
    _exchange(before)


@cache
def _register() -> torch.library.Library:
    module = SimpleNamespace(
        is_initialized=lambda: True,
        # Only within `present`: peft would load the adapters of later tests onto it.
        is_available=lambda: False,
        current_device=current_index,
        # With more, torch warns where a test forks the generators.
        device_count=lambda: 1,
        _is_in_bad_fork=lambda: False,
        manual_seed_all=lambda seed: _drawn.clear(),
        get_rng_state=_state,
        set_rng_state=_set_state,
        get_amp_supported_dtype=lambda: [torch.bfloat16, torch.float16],
    )
    _setup_privateuseone_for_python_backend(NAME, module)  # type: ignore[arg-type]
    kernels = torch.library.Library("aten", "IMPL")
    for name in FACTORIES:
        packet, _, overload = name.partition(".")
        operation = getattr(getattr(aten, packet), overload or "default")
        kernels.impl(name, partial(_made, operation), "PrivateUse1")
    kernels.impl("_copy_from", _copied, "PrivateUse1")
    return kernels
