"""The tensors of the device, and the way of an operation from torch to a stream or a graph."""

from collections import Counter
from functools import cache, partial

import torch
from torch import Tensor, nn

from tests.support import fake_cuda
from tests.support.fake_cuda.generators import own_generators
from tests.support.fake_cuda.memory import find_allocation, is_pinned, list_uses, track_results
from tests.support.fake_cuda.operations import (
    count_work,
    describe_operation,
    list_accessed,
    list_tensors,
    map_nested,
)
from tests.support.fake_cuda.state import NAME, current_device, gpu, thread
from tests.support.fake_cuda.streams import current_stream, host

aten = torch.ops.aten
INDEXING = {"index", "index_put", "index_put_", "_index_put_impl_", "_unsafe_index"}
# The host waits for the device in these: it needs a value, a size, or an error code.
WAITS = {"_local_scalar_dense", "equal", "allclose", "is_nonzero", "nonzero", "masked_select"}
WAITS |= {"_unique2", "unique_dim", "unique_consecutive", "bincount", "_linalg_check_errors"}
WAITS |= {"_linalg_svd", "_linalg_eigh"}
# A single number of the host may be an argument of these, and of elementwise operations.
NUMBERS = {"fill_", "masked_fill", "masked_fill_", "index_fill", "index_fill_"}
PRODUCTS = {"mm", "bmm", "addmm", "mv", "dot", "baddbmm", "addmv"}
_device = cache(torch.device)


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
        return made

    @classmethod
    def __torch_dispatch__(cls, operation, types, args=(), kwargs=None):
        return _computed(operation, args, kwargs or {})

    def tolist(self):
        gpu.note("to host", self.nbytes)
        _read_on_host([self.held], current_stream(self.device))
        return self.held.tolist()

    def numpy(self, *, force=False):
        if not force:
            raise TypeError(f"can't convert {self.device} device type tensor to numpy")
        return self.detach().cpu().numpy()

    def new_tensor(self, data, **given):
        # torch takes the index from a device guard, which a Python backend lacks.
        return torch.tensor(data, **{"dtype": self.dtype, "device": self.device} | given)

    def record_stream(self, stream):
        find_allocation(self.held).recorded.add(stream)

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


def _held(tensor):
    return tensor.held if isinstance(tensor, GpuTensor) else tensor


def _check_dtype(dtype):
    if dtype in (torch.float64, torch.complex128) and not gpu.float64:
        raise TypeError("Cannot convert a MPS Tensor to float64 dtype")


def _check(operation, name, args, kwargs, tensors):
    """Refuse what CUDA refuses; return the kind and the bytes of each wait and copy."""
    found = []
    if name == "_to_copy":
        _check_dtype(kwargs.get("dtype"))
        if torch.device(kwargs.get("device") or NAME).type == "cpu":
            found.append(("to host", args[0].nbytes))
    elif name == "copy_":
        if not all(isinstance(t, GpuTensor) for t in tensors) and args[1].numel():
            _check_dtype(args[0].dtype)
            is_queued = (any(args[2:]) or kwargs.get("non_blocking")) and is_pinned(args[1])
            kind = "to host" if args[0].is_cpu else "uploads" if is_queued else "to device"
            found.append((kind, args[0].nbytes))
    elif name in INDEXING:
        if args[0].is_cpu:
            raise RuntimeError("indices should be either on cpu or on the same device")
        fills = name != "index" and args[2].dim() == 0 and args[2].is_cpu
        for index in list_tensors(args[1]):
            if index.is_cpu:
                found.append(("to device", index.nbytes))
            elif index.dtype == torch.bool and not fills:
                found.append(("wait", 0))
    else:
        single = name in NUMBERS or describe_operation(operation).is_pointwise
        devices = {t.device for t in tensors if not (t.is_cpu and single and t.dim() == 0)}
        if len(devices) > 1:
            found = " and ".join(sorted(map(str, devices)))
            raise RuntimeError(f"Expected all tensors to be on one device: {found} ({operation})")
        if name in WAITS or (name == "repeat_interleave" and "output_size" not in kwargs):
            found.append(("wait", 0))
    if name in PRODUCTS and not (tensors[-1].is_floating_point() or tensors[-1].is_complex()):
        raise RuntimeError(f'"{name}_cuda" not implemented for {tensors[-1].dtype}')
    if kwargs.get("generator") is not None and id(kwargs["generator"]) not in own_generators:
        raise RuntimeError("Expected a 'cuda' device type for generator but found 'cpu'")
    return found


def _read_on_host(held, stream):
    stream.launch("a copy to the host", Counter(), list_uses(held, ()))
    host.join(stream.clock)


def _launched(operation, call, stream, given, named):
    """Compute an operation, and add it to its stream or to the graph that is being captured."""
    graph = thread.capture
    if graph is not None and graph.stream is stream:
        return graph.add(operation, call, given, named)
    result = call(given, named)
    track_results(operation, given, named, result, stream)
    facts = describe_operation(operation)
    if facts.has_kernel:
        work = {"kernels": 0, "bytes": 0}
        count_work(work, operation, given, named, result)
        for key, amount in work.items():
            gpu.count[key] += amount
        uses = list_uses(*list_accessed(operation, given, named, result))
        if facts.name in PRODUCTS:
            uses.append((stream.workspace, None, True))
        stream.launch(facts.name, work, uses)
    return result


def _computed(operation, args, kwargs):
    facts, tensors = describe_operation(operation), []

    def unwrap(tensor):
        tensors.append(tensor)
        return _held(tensor)

    name, given, named = (
        facts.name,
        map_nested(unwrap, args),
        map_nested(unwrap, kwargs) if kwargs else {},
    )
    transfers = _check(operation, name, args, kwargs, tensors)
    for transfer in transfers:
        gpu.note(*transfer)
    place = _device(kwargs.get("device") or NAME)
    indices = [t.get_device() for t in tensors if isinstance(t, GpuTensor)]
    index = indices[0] if place.index is None else place.index
    if "device" in named:
        named["device"] = "cpu"
    # A graph keeps the flags of its capture.
    is_tf32 = gpu.tf32 and torch.backends.cudnn.conv.fp32_precision == "tf32"
    # Tests replace this function in the package.
    call = partial(fake_cuda._on_host, operation, name, index, is_tf32)
    stream = current_stream(index)
    if place.type == "cpu":
        if transfers:
            _read_on_host(given[:1], stream)
        # Never the device's own memory.
        return map_nested(torch.clone, call(given, named))
    # Torch orders a copy between two devices with the current streams of both.
    peers = [current_stream(other).clock for other in indices if other != index]
    for peer in peers:
        stream.clock.join(peer)
    result = _launched(operation, call, stream, given, named)
    for peer in peers:
        peer.join(stream.clock)
    if any(kind != "uploads" for kind, _ in transfers):
        host.join(stream.clock)
    if facts.is_inplace_view:
        # The tensor itself takes another shape.
        with torch._C._DisableTorchDispatch():
            return operation(*args, **kwargs)
    known = {id(_held(t)): t for t in tensors} if facts.written else {}
    return map_nested(lambda t: known[id(t)] if id(t) in known else GpuTensor(t, index), result)


def make_tensor(operation, *args, **kwargs):
    if not getattr(torch, NAME).is_available():
        raise RuntimeError(f"there is no device {NAME} outside of fake_cuda.present()")
    place = torch.device(kwargs.pop("device", None) or NAME)
    index = current_device() if place.index is None else place.index
    kwargs.pop("pin_memory", None)

    def call(given, named):
        return operation(*given, **named, device="cpu")

    return GpuTensor(_launched(operation, call, current_stream(index), args, kwargs), index)


def copy_tensor(source, target, non_blocking=False):
    return _computed(aten.copy_.default, (target, source, non_blocking), {})
