"""A device named `gpu` that follows CUDA's rules, for machines without a GPU.

    with fake_cuda.present() as gpu:
        fedlocal.simulate(..., device="gpu")
    gpu.count["captures"]

Its tensors hold real numbers, and `torch.gpu` has the functions of `torch.cuda` that fedlocal uses.
It has another name because autograd asks the driver about tensors on `cuda`. Its rules:

- Tensors of the host, of `gpu:0` and of `gpu:1` do not mix, and there is no `.numpy()`.
- A graph replays the operations that it captured, without Python. A capture changes no tensor, and
  takes only the work of its stream's device. Waits and copies to or from the host are errors in it.
- The memory that a capture allocates belongs to a pool, which stays while one of its graphs lives.
- A `non_blocking` copy from pinned memory is an upload, which the host does not await.
- An allocation beyond `gpu.capacity` raises `torch.OutOfMemoryError`.
- Each stream has its own time, so streams overlap. With `crowded=True` they are slower than one.
- With `tf32=True`, convolutions round their factors to 10 bits where torch's flags allow it.
- With `reordered=True`, matrix products add in reverse, and top-k breaks ties the other way.
- With `atomic=True`, `index_add` and `NLLLoss` on masks add in a new order at every call.
- With `float64=False` it refuses float64, as Apple's GPUs (MPS) do.
- Autocast lowers the precision of linear layers and matrix products only.

It raises `RaceError` where the numbers of a real GPU could depend on timing:

- Two streams use the same bytes, one of them writes, and no event or wait of the host orders them.
  A kernel that takes indices counts as using its whole tensor, and a replay as one kernel.
- Graphs overlap that share a pool or a capture stream. `Stream()` cycles through 32 streams.
- A graph is replayed after another one of its capture stream was destroyed.
- A stream allocates after one of its tensors was freed that another stream may still use.

It does not see the host's writes to pinned memory, and a graph keeps its tensors alive.
It knows nothing of cuDNN (workspaces, its LSTM), fused attention, Triton and NCCL.
"""

from contextlib import contextmanager
from functools import cache, partial
from importlib import import_module
from types import SimpleNamespace
from unittest import mock

import torch
from torch.utils._device import _device_constructors
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

from fedlocal.runs.checkpoints import checkpoint
from fedlocal.utils.machine.device import has_float64
from tests.support.fake_cuda import memory, streams
from tests.support.fake_cuda.generators import Generator, drawn, get_rng_state
from tests.support.fake_cuda.graphs import Graph, capture_graph
from tests.support.fake_cuda.numerics import _on_host, to_tf32
from tests.support.fake_cuda.operations import map_nested
from tests.support.fake_cuda.races import RaceError
from tests.support.fake_cuda.state import (
    NAME,
    Gpu,
    _place,
    current_device,
    exchange_device,
    get_index,
    gpu,
    thread,
)
from tests.support.fake_cuda.tensors import GpuTensor, copy_tensor, make_tensor

__all__ = [
    "GpuTensor",
    "Graph",
    "RaceError",
    "_on_host",
    "_place",
    "gpu",
    "kernel",
    "present",
    "to_tf32",
]

FACTORIES = ("empty.memory_format", "empty_strided", "arange", "arange.start", "arange.start_step")
FACTORIES += ("eye", "eye.m", "linspace", "randperm", "scalar_tensor")


def kernel(x):
    """Return the tensor, if its device is the thread's current one, as Triton's kernels need."""
    if x.device.type == NAME and x.device.index != current_device():
        raise RuntimeError(f"a kernel on {NAME}:{current_device()} got a tensor on {x.device}")
    return x


# Functions and classes that `torch.cuda` has under the same names.
AS_IN_CUDA = {
    "current_device": current_device,
    # With more than one, torch warns where a test forks the generators.
    "device_count": lambda: len(gpu.free),
    "mem_get_info": memory.mem_get_info,
    "get_device_name": lambda device=None: gpu.name,
    "get_device_properties": lambda device=None: gpu,
    "max_memory_allocated": lambda device=None: gpu.peak,
    "memory_allocated": lambda device=None: gpu.used,
    "memory_reserved": lambda device=None: gpu.used,
    "get_per_process_memory_fraction": lambda device=None: gpu.fraction,
    "set_per_process_memory_fraction": lambda fraction, device=None: setattr(
        gpu, "fraction", fraction
    ),
    "reset_peak_memory_stats": lambda device=None: setattr(gpu, "peak", gpu.used),
    "empty_cache": lambda: None,
    "manual_seed_all": lambda seed: drawn.clear(),
    "get_rng_state": get_rng_state,
    "set_rng_state": lambda new_state, device=None: drawn.update({get_index(device): new_state}),
    "Stream": streams.Stream,
    "Event": streams.Event,
    "current_stream": streams.current_stream,
    "default_stream": streams.default_stream,
    "set_stream": streams.set_stream,
    "stream": streams.use_stream,
    "synchronize": streams.synchronize,
    "CUDAGraph": Graph,
    "graph": capture_graph,
    "graph_pool_handle": lambda: object(),
    "is_current_stream_capturing": lambda: thread.capture is not None,
}


@contextmanager
def present(**settings):
    """Let torch have the device, and yield its `Gpu`; the thread's current one is then `gpu:0`.

    Torch keeps the name until the process ends. For the settings see `Gpu.configure`.
    """
    _register()
    gpu.configure(**settings)
    streams.reset_streams()
    # Patch device selection and generators, which a Python backend cannot register.
    choices = "setDeviceIndex", "exchangeDevice", "maybeExchangeDevice"
    functions = {f"_accelerator_{name}": exchange_device for name in choices}
    functions["_accelerator_synchronizeDevice"] = streams.synchronize
    before = exchange_device(0)
    has_float64.cache_clear()
    with (
        mock.patch.multiple(torch._C, **functions),
        mock.patch.object(torch, "Generator", Generator),
        mock.patch.object(torch, "empty", memory.empty),
        mock.patch.multiple(torch.Tensor, pin_memory=memory.pin_memory, is_pinned=memory.is_pinned),
        mock.patch.object(getattr(torch, NAME), "is_available", lambda: True),
        # A checkpoint takes tensors of torch's own class, as those of real devices are.
        mock.patch.object(checkpoint, "PLAIN_TYPES", (*checkpoint.PLAIN_TYPES, GpuTensor)),
        # Otherwise torch computes the gradients of all devices in one other thread.
        torch.autograd.set_multithreading_enabled(False),
    ):
        try:
            yield gpu
        finally:
            exchange_device(before)
            gpu.free = Gpu.free


@cache
def _register():
    # The first backward pass starts a thread for each device, and then fails in forked processes.
    with torch.enable_grad():
        torch.ones(1, requires_grad=True).sum().backward()
    # These two keep tables of factories, which must have the real `torch.empty`.
    import_module("fedlocal.objective.randomness.random_ops")
    _device_constructors()
    module = SimpleNamespace(
        **AS_IN_CUDA,
        is_initialized=lambda: True,
        # Only within `present`: peft would load the adapters of later tests onto it.
        is_available=lambda: False,
        _is_in_bad_fork=lambda: False,
        get_amp_supported_dtype=lambda: [torch.bfloat16, torch.float16],
    )
    _setup_privateuseone_for_python_backend(NAME, module)
    kernels = torch.library.Library("aten", "IMPL")
    for name in FACTORIES:
        packet, _, overload = name.partition(".")
        operation = getattr(getattr(torch.ops.aten, packet), overload or "default")
        kernels.impl(name, partial(make_tensor, operation), "PrivateUse1")
    # `torch.tensor(..., device=...)` copies past `__torch_dispatch__`.
    kernels.impl("_copy_from", copy_tensor, "PrivateUse1")
    # vmap turns a linear layer into matrix products before autocast sees it.
    for name in ("linear", "matmul", "mm", "bmm"):
        kernels.impl(name, partial(_call_in_autocast, name), "AutocastPrivateUse1")
    others = torch.library.Library("_", "IMPL")
    others.fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")
    return kernels, others


def _call_in_autocast(name, *tensors):
    lowered = map_nested(lambda t: t.to(torch.get_autocast_dtype(NAME)), tensors)
    with torch.autocast(NAME, enabled=False):
        return getattr(torch.ops.aten, name)(*lowered)
