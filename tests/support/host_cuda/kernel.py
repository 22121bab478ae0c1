"""Compute a CUDA operator with a CPU kernel on the same memory."""

import ctypes
import re
from collections.abc import Callable
from contextlib import nullcontext
from functools import cache, cached_property, partial
from typing import Any

import torch
from torch import Tensor
from torch._C import DispatchKey, DispatchKeySet
from torch._ops import OpOverload

from tests.support.host_cuda.graphs import Recording
from tests.support.host_cuda.operators import SUBSTITUTES
from tests.support.host_cuda.rounding import add_rounding
from tests.support.host_cuda.seeds import draw_seed, use_seed
from tests.support.host_cuda.tensors import (
    CPU,
    copy_tensors,
    list_tensors,
    map_tensors,
    view_on_cpu,
)

# Torch's CUDA function runs first, without its kernels, for its checks and its output layouts.
NEEDS_DRY_RUN = re.compile(
    "_scaled_dot_product_(eff|flash)|native_(group|layer)_norm|.*pool2d|_(log_)?softmax|nll_loss"
    "|upsample_|gather$|index_select$"
)
ACCEPTS_CPU_TENSORS = re.compile("copy_|index$|_index_put_impl_|_ctc_loss|_foreach|_scaled_dot")
SYNCHRONIZES = re.compile("equal|nonzero$|masked_select|_?unique|bincount|_linalg_(svd|eigh)")
# Modes and transforms must not see the operations inside a kernel.
EXCLUDED_KEYS = (
    DispatchKeySet(DispatchKey.AutocastCPU)
    .add(DispatchKey.Python)
    .add(DispatchKey.PythonTLSSnapshot)
    .add(DispatchKey.FuncTorchVmapMode)
    .add(DispatchKey.FuncTorchDynamicLayerFrontMode)
    .add(DispatchKey.FuncTorchDynamicLayerBackMode)
)

# The CPU view of each tensor among the arguments, by the tensor's id.
Views = dict[int, Tensor]


class Kernel:
    """The replacement of one operator's CUDA kernel."""

    def __init__(self, operator: OpOverload) -> None:
        self._schema = operator._schema
        self._name = self._schema.name.removeprefix("aten::")
        self._function = SUBSTITUTES.get(self._name, operator)
        # Substitutes seed their own draws.
        is_random = torch.Tag.nondeterministic_seeded in operator.tags
        self._needs_seed = is_random and self._name not in SUBSTITUTES
        needs_dry_run = NEEDS_DRY_RUN.match(self._name) and not self._schema.is_mutable
        self._original = torch.library.get_kernel(operator, "CUDA") if needs_dry_run else None

    def __call__(self, keys: DispatchKeySet, /, *args: Any, **kwargs: Any) -> Any:
        with (
            torch._C.DisableTorchFunction(),
            torch._C._ExcludeDispatchKeyGuard(EXCLUDED_KEYS),
            torch._C._AutoDispatchBelowADInplaceOrView(),
        ):
            return self._launch(keys, args, kwargs)

    def _launch(self, keys: DispatchKeySet, args: tuple, kwargs: dict) -> Any:
        inputs = list_tensors((args, kwargs))
        is_queued = self._name == "copy_" and (args[2:] == (True,) or kwargs.get("non_blocking"))
        self._check_devices(inputs, is_queued)
        outputs = None if self._original is None else self._run_dry(keys, args, kwargs)

        seed = draw_seed(kwargs.pop("generator", None)) if self._needs_seed else None
        views = {id(tensor): view_on_cpu(tensor) for tensor in inputs}
        compute = self._bind_arguments(views, args, kwargs)
        written = self._list_written(args, kwargs)
        recording = None if _get_dry_run_depth().value else Recording.active
        if recording:
            recording.save_values([views[id(tensor)] for tensor in written])
        with nullcontext() if seed is None else use_seed(seed):
            values = compute()

        if outputs is None:
            outputs = _allocate_outputs(values, written, views)
        output_views = map_tensors(view_on_cpu, outputs)
        copy_tensors(output_views, values)
        if recording:
            recording.add_kernel(compute, output_views)
        return outputs

    def _check_devices(self, inputs: list[Tensor], is_queued: bool) -> None:
        """Refuse CPU tensors as CUDA does, and synchronize, which fails during a capture."""
        name = self._name
        is_mixed = any(x.is_cpu and (x.dim() or name == "copy_") for x in inputs)
        indexes_cpu_tensor = is_mixed and "index" in name and inputs[0].is_cpu
        if indexes_cpu_tensor or (is_mixed and not ACCEPTS_CPU_TENSORS.match(name)):
            raise RuntimeError(f"Expected all tensors to be on the same device: cuda, cpu ({name})")
        if (is_mixed and not is_queued) or SYNCHRONIZES.match(name):
            torch.cuda.current_stream().synchronize()

    def _run_dry(self, keys: DispatchKeySet, args: tuple, kwargs: dict) -> Any:
        """Return the uninitialized outputs of torch's CUDA function."""
        _get_dry_run_depth().value += 1
        try:
            return self._original.call_boxed(keys, *args, **kwargs)
        finally:
            _get_dry_run_depth().value -= 1

    def _bind_arguments(self, views: Views, args: tuple, kwargs: dict) -> Callable[[], Any]:
        cpu_args, cpu_kwargs = map_tensors(lambda tensor: views[id(tensor)], (list(args), kwargs))
        for position, value in enumerate(args):
            if position in self._tensor_positions and isinstance(value, int | float):
                cpu_args[position] = _wrap_number(value, next(iter(views.values())))
        if "device" in kwargs:
            cpu_kwargs["device"] = CPU
        return partial(add_rounding(self._function, self._name), *cpu_args, **cpu_kwargs)

    def _list_written(self, args: tuple, kwargs: dict) -> list[Tensor]:
        pairs = self._written_arguments
        return list_tensors([args[i] if i < len(args) else kwargs.get(name) for i, name in pairs])

    @cached_property
    def _tensor_positions(self) -> set[int]:
        arguments = enumerate(self._schema.arguments)
        return {position for position, argument in arguments if str(argument.type) == "Tensor"}

    @cached_property
    def _written_arguments(self) -> list[tuple[int, str]]:
        # The schemas of batch normalization do not declare these writes.
        undeclared = ("running_mean", "running_var") if self._name.endswith("batch_norm") else ()
        return [
            (position, argument.name)
            for position, argument in enumerate(self._schema.arguments)
            if argument.is_write or argument.name in undeclared
        ]


@cache
def _get_dry_run_depth() -> ctypes.c_int:
    """Return the counter of runtime.c that lets launches succeed without computing."""
    return ctypes.c_int.in_dll(ctypes.CDLL(None), "dry_run_depth")


def _wrap_number(number: float, operand: Tensor) -> Tensor:
    """Restore the tensor in which torch wrapped a number, without changing the result's dtype."""
    if operand.dim() and operand.is_floating_point():
        return torch.tensor(number, dtype=torch.float64)
    return torch.tensor(number, dtype=torch.result_type(operand, number))


def _allocate_outputs(values: Any, written: list[Tensor], views: Views) -> Any:
    """Return a CUDA tensor for each CPU result: the argument that it overwrote, or a new tensor."""
    owners = {}
    for tensor in written:
        view = views[id(tensor)]
        owners[id(view)] = tensor
        if tensor.shape != view.shape:
            copy_tensors(view_on_cpu(tensor.resize_(view.shape)), view)

    def find_output(value: Tensor) -> Tensor:
        return owners[id(value)] if id(value) in owners else torch.empty_like(value, device="cuda")

    return map_tensors(find_output, values)
