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
- With `tf32=True`, convolutions round their factors to 10 bits where torch's flags allow it.
- With `reordered=True`, matrix products add in reverse, and top-k breaks ties the other way.
- With `atomic=True`, `index_add` and `NLLLoss` on masks add in a new order at every call.
- With `float64=False` it refuses float64, as Apple's GPUs (MPS) do.
- Autocast lowers the precision of linear layers and matrix products only.

It knows nothing of time, cuDNN (workspaces, its LSTM), fused attention, Triton and NCCL.
"""

import sys
import threading
import weakref
from collections import Counter
from contextlib import contextmanager
from functools import cache, partial
from types import SimpleNamespace
from unittest import mock

import torch
from torch import Tensor, nn
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

from fedlocal.runs.checkpoints import checkpoint
from fedlocal.utils.machine.device import has_float64

NAME = "gpu"
aten = torch.ops.aten
INDEXING = {"index", "index_put", "index_put_", "_index_put_impl_", "_unsafe_index"}
# These read only as much of their first argument as they return.
GATHERING = {"index", "index_select", "gather", "embedding"}
# The host waits for the device in these: it needs a value, a size, or an error code.
WAITS = {"_local_scalar_dense", "equal", "allclose", "is_nonzero", "nonzero", "masked_select"}
WAITS |= {"_unique2", "unique_dim", "unique_consecutive", "bincount", "_linalg_check_errors"}
WAITS |= {"_linalg_svd", "_linalg_eigh"}
# A single number of the host may be an argument of these, and of elementwise operations.
NUMBERS = {"fill_", "masked_fill", "masked_fill_", "index_fill", "index_fill_"}
PRODUCTS = {"mm", "bmm", "addmm", "mv", "dot", "baddbmm", "addmv"}
FACTORIES = ("empty.memory_format", "empty_strided", "arange", "arange.start", "arange.start_step")
FACTORIES += ("eye", "eye.m", "linspace", "randperm", "scalar_tensor")
# Types of arguments that contain no tensor.
PLAIN = {int, float, bool, type(None)}


class Gpu:
    """Settings and counters of the device.

    Attributes:
        count: "kernels" and the "bytes" that they read and write, also in replays; "captures" and
            "replays"; "wait", "to host" and "to device", and the last two with " bytes".
        places: Waits and copies, by kind and line of the program.
        used, peak: Bytes in use, and their maximum since `reset`.
        graphs: The graphs that are alive.
        free: For each device, the fraction of its memory that other programs leave free.
        touched: Indices of the devices on which tensors were made since `reset`.
    """

    name, used, free = "Fake GPU", 0, (1.0,)

    def configure(
        self, float64=True, tf32=False, jitter=0.0, reordered=False, atomic=False, devices=1
    ):
        """`jitter` is a relative error of convolutions, as from another order of their sums."""
        self.atomic, self.free = atomic, [1.0] * devices
        self.float64, self.tf32, self.jitter = float64, tf32, jitter
        self.reordered, self.total_memory, self.graphs = reordered, 24 << 30, weakref.WeakSet()
        self.reset()

    def reset(self):
        self.count, self.places, self.peak = Counter(), Counter(), self.used
        self.touched = set()

    def note(self, kind, nbytes=0):
        if _thread.capture is not None:
            if kind == "wait":
                raise RuntimeError("CUDA error: operation not permitted when stream is capturing")
            raise RuntimeError("Cannot copy between CPU and CUDA tensors during CUDA graph capture")
        self.count[kind] += 1
        self.count[f"{kind} bytes"] += nbytes
        self.places[kind, _place()] += 1

    def take(self, nbytes):
        self.used += nbytes
        self.peak = max(self.peak, self.used)


class _Thread(threading.local):
    """The current device, and the graph that is being captured."""

    index, capture = 0, None


gpu, _thread = Gpu(), _Thread()
_sizes, _drawn, _own_generators = {}, {}, {}
_device = cache(torch.device)


def _place():
    frame = sys._getframe(2)
    while frame:
        name = frame.f_code.co_filename
        if name != __file__ and "site-packages" not in name and "<" not in name:
            return f"{'/'.join(name.split('/')[-2:])}:{frame.f_lineno}"
        frame = frame.f_back


def _track(held):
    storage = held.untyped_storage()
    if id(storage) not in _sizes:
        _sizes[id(storage)] = size = storage.nbytes()
        owner = _thread.capture.pool if _thread.capture else gpu
        owner.take(size)
        weakref.finalize(storage, _free, id(storage), owner).atexit = False


def _free(key, owner):
    owner.take(-_sizes.pop(key))


class GpuTensor(Tensor):
    """A tensor of the device; `held` has its numbers."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    @staticmethod
    def __new__(cls, held, index):
        _check_dtype(held.dtype)
        layout = held.shape, held.stride(), held.storage_offset()
        made = Tensor._make_wrapper_subclass(
            cls, *layout, dtype=held.dtype, device=_device(NAME, index)
        )
        made.held = held
        gpu.touched.add(index)
        _track(held)
        return made

    @classmethod
    def __torch_dispatch__(cls, operation, types, args=(), kwargs=None):
        return _computed(operation, args, kwargs or {})

    def tolist(self):
        gpu.note("to host", self.nbytes)
        return self.held.tolist()

    def numpy(self, *, force=False):
        if not force:
            raise TypeError(f"can't convert {self.device} device type tensor to numpy")
        return self.detach().cpu().numpy()

    def new_tensor(self, data, **given):
        # torch takes the index from a device guard, which a Python backend lacks.
        return torch.tensor(data, **{"dtype": self.dtype, "device": self.device} | given)

    def data_ptr(self):
        return self.held.data_ptr()

    def untyped_storage(self):
        return self.held.untyped_storage()

    def __deepcopy__(self, memo):
        if id(self) not in memo:
            copy = self.detach().clone()
            is_parameter = isinstance(self, nn.Parameter)
            memo[id(self)] = nn.Parameter(copy, self.requires_grad) if is_parameter else copy
        return memo[id(self)]

    def __format__(self, spec):
        return format(self.detach().cpu(), spec)

    def __repr__(self, **_):
        return f"{self.held!r} on {self.device}"

    def __reduce_ex__(self, protocol):
        # Files are read with a `map_location`.
        return self.held.__reduce_ex__(protocol)


def _each(function, value, kind=Tensor):
    if isinstance(value, kind):
        return function(value)
    if isinstance(value, (list, tuple)):
        return [one if type(one) in PLAIN else _each(function, one, kind) for one in value]
    if isinstance(value, dict):
        return {key: _each(function, one, kind) for key, one in value.items()}
    return value


def _tensors(value):
    if isinstance(value, Tensor):
        return [value]
    found = []
    _each(found.append, value)
    return found


@cache
def _describe(operation):
    """Return the facts of an operation's schema, which torch converts anew at every access."""
    arguments = enumerate(operation._schema.arguments)
    name = operation.overloadpacket.__name__
    return SimpleNamespace(
        name=name,
        written=[(position, one.name) for position, one in arguments if one.is_write],
        has_kernel=not (
            operation.is_view or name.startswith(("empty", "new_empty", "_unsafe_view"))
        ),
        is_pointwise=torch.Tag.pointwise in operation.tags,
        is_random=torch.Tag.nondeterministic_seeded in operation.tags,
        is_inplace_view=torch.Tag.inplace_view in operation.tags,
    )


def _held(tensor):
    return tensor.held if isinstance(tensor, GpuTensor) else tensor


def _check_dtype(dtype):
    if dtype in (torch.float64, torch.complex128) and not gpu.float64:
        raise TypeError("Cannot convert a MPS Tensor to float64 dtype")


def _check(operation, name, args, kwargs, tensors):
    """Refuse what CUDA refuses, and count waits and copies."""
    if name == "_to_copy":
        _check_dtype(kwargs.get("dtype"))
        if torch.device(kwargs.get("device") or NAME).type == "cpu":
            gpu.note("to host", args[0].nbytes)
    elif name == "copy_":
        if not all(isinstance(t, GpuTensor) for t in tensors) and args[1].numel():
            _check_dtype(args[0].dtype)
            gpu.note("to host" if args[0].is_cpu else "to device", args[0].nbytes)
    elif name in INDEXING:
        if args[0].is_cpu:
            raise RuntimeError("indices should be either on cpu or on the same device")
        fills = name != "index" and args[2].dim() == 0 and args[2].is_cpu
        for index in _tensors(args[1]):
            if index.is_cpu:
                gpu.note("to device", index.nbytes)
            elif index.dtype == torch.bool and not fills:
                gpu.note("wait")
    else:
        single = name in NUMBERS or _describe(operation).is_pointwise
        devices = {t.device for t in tensors if not (t.is_cpu and single and t.dim() == 0)}
        if len(devices) > 1:
            found = " and ".join(sorted(map(str, devices)))
            raise RuntimeError(f"Expected all tensors to be on one device: {found} ({operation})")
        if name in WAITS or (name == "repeat_interleave" and "output_size" not in kwargs):
            gpu.note("wait")
    if name in PRODUCTS and not (tensors[-1].is_floating_point() or tensors[-1].is_complex()):
        raise RuntimeError(f'"{name}_cuda" not implemented for {tensors[-1].dtype}')
    if kwargs.get("generator") is not None and id(kwargs["generator"]) not in _own_generators:
        raise RuntimeError("Expected a 'cuda' device type for generator but found 'cpu'")


def to_tf32(t):
    """Round float32 to 10 bits of mantissa."""
    if t.dtype != torch.float32:
        return t
    return ((t.contiguous().view(torch.int32) + 0x1000) & -0x2000).view(torch.float32)


def _on_host(operation, name, index, is_tf32, given, named):
    # On a GPU this one keeps an empty buffer for its gradient.
    if name == "log_sigmoid_forward":
        return operation(*given)[0], given[0].new_empty(0)
    if name == "log_sigmoid_backward":
        return given[0] * torch.sigmoid(-given[1])
    if name == "_thnn_fused_lstm_cell":
        return _lstm_cell(*given)
    if name == "_thnn_fused_lstm_cell_backward_impl":
        return _lstm_cell_backward(*given)
    if name in ("convolution", "convolution_backward"):
        factors = (2 if name == "convolution" else 3) if is_tf32 else 0
        result = operation(*map(to_tf32, given[:factors]), *given[factors:], **named)
        return _each(_jittered, result) if gpu.jitter else result
    if gpu.reordered and name in ("mm", "bmm", "addmm"):
        given = [*given[:-2], given[-2].flip(-1), given[-1].flip(-2)]
    if gpu.reordered and name == "topk":
        dim = given[2] if len(given) > 2 else -1
        values, places = operation(given[0].flip(dim), *given[1:], **named)
        return values, given[0].shape[dim] - 1 - places
    if gpu.atomic and name == "index_add":
        order = torch.randperm(len(given[2]), generator=JITTER)
        given = [*given[:2], given[2][order], given[3].index_select(given[1], order)]
    if gpu.atomic and name == "nll_loss2d_forward" and given[3] == 1:
        # The mean: each image adds its sum.
        sums = operation(*given[:3], 0, given[4])[0].flatten(1).sum(1)
        weight = operation(*given)[1]
        return sum(sums[torch.randperm(len(sums), generator=JITTER)]) / weight, weight
    if _describe(operation).is_random:
        with _generator(index):
            return operation(*given, **named)
    return operation(*given, **named)


def _lstm_cell(input_gates, hidden_gates, cell, *biases):
    """The cell of `nn.LSTM` on a GPU without cuDNN; its workspace holds the gates."""
    gates = sum((one for one in biases if one is not None), input_gates + hidden_gates)
    enter, forget, new, leave = gates.chunk(4, 1)
    cell = forget.sigmoid() * cell + enter.sigmoid() * new.tanh()
    return leave.sigmoid() * cell.tanh(), cell, gates


def _lstm_cell_backward(of_hidden, of_cell, before, cell, gates, has_bias):
    # This formula takes the gates in two terms.
    terms = gates, torch.zeros_like(gates), None, None
    found = aten._thnn_differentiable_lstm_cell_backward(of_hidden, of_cell, *terms, before, cell)
    return found[0], found[2], found[0].sum(0)


JITTER = torch.Generator().manual_seed(0)


def _jittered(t):
    return t * (1 + gpu.jitter * torch.randn(t.shape, generator=JITTER))


def _written(operation, given, named):
    """Return the tensors that an operation writes to."""
    written = _describe(operation).written
    return _tensors([given[i] if i < len(given) else named.get(name) for i, name in written])


def _count_work(count, operation, given, named, result):
    """Add the kernels of an operation, and the bytes that they read and write, to a counter."""
    facts = _describe(operation)
    if not facts.has_kernel:
        return
    name = facts.name
    written = _written(operation, given, named) or _tensors(result)
    # `new_zeros` and the like read only the dtype and device of their first argument.
    skips_first = name in {"copy_", *GATHERING} or name.startswith("new_")
    read = _tensors(given[1:] if skips_first else given)
    moved = [*read, *written, *(written if name in GATHERING else ())]
    # On cuDNN torch adds a bias, and sums its gradient, in a further kernel (Convolution.cpp).
    bias = []
    if name == "convolution" and given[2] is not None:
        bias = [result, result]
    elif name == "convolution_backward" and given[-1][2]:
        bias = [given[0]]
    count["kernels"] += 1 + bool(bias)
    count["bytes"] += sum(min(t.nbytes, t.untyped_storage().nbytes()) for t in moved + bias)


def _launched(operation, call, index, given, named):
    """Compute an operation, and add it to the counts or to the graph that is being captured."""
    graph = _thread.capture
    if graph is not None and graph.index == index:
        return graph.add(operation, call, given, named)
    result = call(given, named)
    _count_work(gpu.count, operation, given, named, result)
    return result


def _computed(operation, args, kwargs):
    facts, tensors = _describe(operation), []

    def unwrap(tensor):
        tensors.append(tensor)
        return _held(tensor)

    name, given, named = facts.name, _each(unwrap, args), _each(unwrap, kwargs) if kwargs else {}
    _check(operation, name, args, kwargs, tensors)
    place = _device(kwargs.get("device") or NAME)
    index = next(t.device.index for t in tensors if isinstance(t, GpuTensor))
    index = index if place.index is None else place.index
    if "device" in named:
        named["device"] = "cpu"
    # A graph keeps the flags of its capture.
    is_tf32 = gpu.tf32 and torch.backends.cudnn.conv.fp32_precision == "tf32"
    call = partial(_on_host, operation, name, index, is_tf32)
    if place.type == "cpu":
        # Never the device's own memory.
        return _each(torch.clone, call(given, named))
    result = _launched(operation, call, index, given, named)
    if facts.is_inplace_view:
        # The tensor itself takes another shape.
        with torch._C._DisableTorchDispatch():
            return operation(*args, **kwargs)
    known = {id(_held(t)): t for t in tensors} if facts.written else {}
    return _each(lambda t: known[id(t)] if id(t) in known else GpuTensor(t, index), result)


def _made(operation, *args, **kwargs):
    if not getattr(torch, NAME).is_available():
        raise RuntimeError(f"there is no device {NAME} outside of fake_cuda.present()")
    place = torch.device(kwargs.pop("device", None) or NAME)
    index = current_device() if place.index is None else place.index
    kwargs.pop("pin_memory", None)

    def call(given, named):
        return operation(*given, **named, device="cpu")

    return GpuTensor(_launched(operation, call, index, args, kwargs), index)


def _copied(source, target, non_blocking=False):
    return _computed(aten.copy_.default, (target, source), {})


class Slot(int):
    """A tensor that a graph makes."""


class Pool:
    """Memory of graphs: it grows to the peak of their captures."""

    def __init__(self):
        self.used, self.size = 0, [0]
        weakref.finalize(self, lambda size: gpu.take(-size[0]), self.size).atexit = False

    def take(self, nbytes):
        self.used += nbytes
        if self.used > self.size[0]:
            gpu.take(self.used - self.size[0])
            self.size[0] = self.used


class Graph:
    """`torch.cuda.CUDAGraph`."""

    def __init__(self):
        self.steps, self.made, self.slots, self.overwritten = [], [], {}, []
        self.work, self.pool, self.index = Counter(), None, None
        gpu.graphs.add(self)

    def _slot_of(self, t):
        slot = self.slots.get(id(t))
        return slot if slot is not None and self.made[slot]() is t else t

    def _new(self, t):
        if not isinstance(slot := self._slot_of(t), Slot):
            slot = self.slots[id(t)] = Slot(len(self.made))
            self.made.append(weakref.ref(t))
        return slot

    def add(self, operation, call, given, named):
        self.overwritten += [(t.detach(), t.clone()) for t in _written(operation, given, named)]
        arguments = _each(self._slot_of, (given, named))
        result = call(given, named)
        self.steps.append((call, arguments, [self._new(t) for t in _tensors(result)]))
        _count_work(self.work, operation, given, named, result)
        return result

    def undo(self):
        """Restore what the capture has written to."""
        while self.overwritten:
            Tensor.copy_(*self.overwritten.pop())

    def replay(self):
        gpu.count.update(self.work, replays=1)
        values = {}
        for call, arguments, slots in self.steps:
            made = _tensors(call(*_each(values.__getitem__, arguments, Slot)))
            values.update(zip(slots, made, strict=True))
        for slot, reference in enumerate(self.made):
            t = reference()
            if t is not None and t.data_ptr() != values[slot].data_ptr() and 0 not in t.stride():
                t.copy_(values[slot])

    def reset(self):
        self.steps = self.pool = None


class Stream:
    """`torch.cuda.Stream`; it belongs to the device that is current when it is made."""

    def __init__(self, device=None):
        self.index = current_device() if device is None else torch.device(device).index

    def wait_stream(self, stream):
        assert self.index == stream.index


_pools = weakref.WeakValueDictionary()


@contextmanager
def _capturing(cuda_graph, pool=None, stream=None, capture_error_mode="global"):
    gpu.note("wait")
    gpu.count["captures"] += 1
    cuda_graph.pool = _pools.setdefault(pool or object(), Pool())
    # Torch makes its default stream for captures once in a process.
    cuda_graph.index, _thread.capture = 0 if stream is None else stream.index, cuda_graph
    try:
        yield
    finally:
        _thread.capture = None
        cuda_graph.undo()


@contextmanager
def _generator(index):
    """Let the host's generator be that of the device."""
    before = torch.get_rng_state()
    torch.set_rng_state(_rng_state(index))
    try:
        yield
    finally:
        _drawn[index] = torch.get_rng_state()
        torch.set_rng_state(before)


def _index(device):
    return device if isinstance(device, int) else getattr(device, "index", None) or 0


def _rng_state(device=None):
    index = _index(device)
    return _drawn.setdefault(index, torch.Generator().manual_seed(1 + index).get_state()).clone()


class _AnyGenerator(type):
    def __instancecheck__(cls, instance):
        return isinstance(instance, torch._C.Generator)


class _Generator(metaclass=_AnyGenerator):
    """`torch.Generator`, also for this device, where torch has none that is written in Python."""

    def __new__(cls, device="cpu"):
        if torch.device(device).type != NAME:
            return torch._C.Generator(device)
        made = torch._C.Generator()
        return _own_generators.setdefault(id(made), made)


def current_device():
    """Return the index of the thread's current device; threads begin with 0."""
    return _thread.index


def _exchange(index):
    before, _thread.index = _thread.index, index
    return before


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
    "mem_get_info": lambda device=None: (
        int(gpu.free[_index(device)] * gpu.total_memory),
        gpu.total_memory,
    ),
    "get_device_name": lambda device=None: gpu.name,
    "get_device_properties": lambda device=None: gpu,
    "max_memory_allocated": lambda device=None: gpu.peak,
    "memory_allocated": lambda device=None: gpu.used,
    "reset_peak_memory_stats": lambda device=None: setattr(gpu, "peak", gpu.used),
    "empty_cache": lambda: None,
    "manual_seed_all": lambda seed: _drawn.clear(),
    "get_rng_state": _rng_state,
    "set_rng_state": lambda new_state, device=None: _drawn.update({_index(device): new_state}),
    "Stream": Stream,
    "current_stream": Stream,
    "stream": lambda stream: torch.accelerator.device_index(stream.index),
    "CUDAGraph": Graph,
    "graph": _capturing,
    "graph_pool_handle": lambda: object(),
    "is_current_stream_capturing": lambda: _thread.capture is not None,
}


@contextmanager
def present(**settings):
    """Let torch have the device, and yield its `Gpu`; the thread's current one is then `gpu:0`.

    Torch keeps the name until the process ends. For the settings see `Gpu.configure`.
    """
    _register()
    gpu.configure(**settings)
    # Patch device selection and generators, which a Python backend cannot register.
    choices = "setDeviceIndex", "exchangeDevice", "maybeExchangeDevice"
    functions = {f"_accelerator_{name}": _exchange for name in choices}
    functions["_accelerator_synchronizeDevice"] = lambda index: gpu.note("wait")
    before = _exchange(0)
    has_float64.cache_clear()
    with (
        mock.patch.multiple(torch._C, **functions),
        mock.patch.object(torch, "Generator", _Generator),
        mock.patch.object(getattr(torch, NAME), "is_available", lambda: True),
        # A checkpoint takes tensors of torch's own class, as those of real devices are.
        mock.patch.object(checkpoint, "PLAIN_TYPES", (*checkpoint.PLAIN_TYPES, GpuTensor)),
        # Otherwise torch computes the gradients of all devices in one other thread.
        torch.autograd.set_multithreading_enabled(False),
    ):
        try:
            yield gpu
        finally:
            _exchange(before)
            gpu.free = Gpu.free


@cache
def _register():
    # The first backward pass starts a thread for each device, and then fails in forked processes.
    with torch.enable_grad():
        torch.ones(1, requires_grad=True).sum().backward()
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
        operation = getattr(getattr(aten, packet), overload or "default")
        kernels.impl(name, partial(_made, operation), "PrivateUse1")
    # `torch.tensor(..., device=...)` copies past `__torch_dispatch__`.
    kernels.impl("_copy_from", _copied, "PrivateUse1")
    # vmap turns a linear layer into matrix products before autocast sees it.
    for name in ("linear", "matmul", "mm", "bmm"):
        kernels.impl(name, partial(_call_in_autocast, name), "AutocastPrivateUse1")
    others = torch.library.Library("_", "IMPL")
    others.fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")
    return kernels, others


def _call_in_autocast(name, *tensors):
    lowered = _each(lambda t: t.to(torch.get_autocast_dtype(NAME)), tensors)
    with torch.autocast(NAME, enabled=False):
        return getattr(torch.ops.aten, name)(*lowered)
