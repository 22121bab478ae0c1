"""Log which tensors a call reads and writes, including writes that change no value."""

import inspect
from collections.abc import Iterable
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from fedlocal.objective.checks.tolerances import list_tensors
from fedlocal.objective.network.attributes import is_known_library_code
from fedlocal.utils.torch_private import LightweightDispatchMode, is_mutating_operation

# Functions that pass the values of a tensor to Python.
_CONVERSIONS = {
    "__array__", "__bool__", "__contains__", "__float__", "__index__", "__int__", "allclose",
    "argwhere", "equal", "is_nonzero", "item", "nonzero", "numpy", "tolist", "unique",
}  # fmt: skip


def find_storage(tensor: Tensor) -> Any:
    """Return a tensor's underlying storage, which it shares with its views and its `.data`.

    Sparse tensors have no single storage, and all give the same placeholder.
    """
    # All sparse tensors count as one.
    return tensor.untyped_storage() if tensor.layout == torch.strided else Tensor


class StorageAccessLog(LightweightDispatchMode):
    """Dispatch mode that records the tensor storages that torch operations read and write.

    Attributes:
        read: Storages of all arguments.
        written: Storages that were changed in place.
        varying: Storages whose values are random, or computed from the tensors that were passed to
            the constructor.
    """

    def __init__(self, varying: Iterable[Tensor]) -> None:
        super().__init__()
        self.read = WeakSet[Any]()
        self.written = WeakSet[Any]()
        self.varying = WeakSet(map(find_storage, varying))

    def __torch_dispatch__(
        self, operation: Any, types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        """Call the operation, and log its tensors."""
        kwargs = kwargs or {}
        name = operation.__name__.partition(".")[0]
        reads_shape_only = name.startswith("new_") or name.endswith("_like")
        read = [] if reads_shape_only else list_storages([*args, *kwargs.values()])
        result = operation(*args, **kwargs)
        written = list_storages(_find_written_arguments(operation, args, kwargs))
        self.read.update(read)
        self.written.update(written)
        is_random = torch.Tag.nondeterministic_seeded in operation.tags
        if is_random or any(one in self.varying for one in read):
            self.varying.update(written + list_storages(result))
        return result


class TensorValueReadDetector(TorchFunctionMode):
    """Detects whether user code reads tensor values in Python, and so may branch on them.

    Attributes:
        has_read_values: Whether user code has called a conversion such as `item()` or `bool()`.
    """

    has_read_values = False

    def __torch_function__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        if getattr(func, "__name__", "") in _CONVERSIONS:
            frame: Any = inspect.currentframe()
            dispatchers = ("__torch_function__", "handle_torch_function", func.__name__)
            while frame.f_code.co_name in dispatchers:
                frame = frame.f_back
            self.has_read_values |= not is_known_library_code(frame.f_globals.get("__name__", ""))
        return func(*args, **(kwargs or {}))


def is_batch_norm_update(operation: Any, args: Any) -> bool:
    """Return whether a dispatched torch operation updates BatchNorm's running statistics."""
    is_forward = operation.__name__.endswith("_batch_norm.default")
    # The arguments are the running mean, `training` and the momentum.
    return is_forward and args[3] is not None and args[5] and args[6] != 0


def _find_written_arguments(operation: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """Return the tensor or tensors that a torch operation modifies in place; None if none."""
    if is_batch_norm_update(operation, args):
        return args[3:5]
    is_in_place = "_." in operation.__name__ and is_mutating_operation(operation)
    if is_in_place and torch.Tag.inplace_view not in operation.tags:
        return args[0]
    return kwargs.get("out")


def list_storages(value: Any) -> list[Any]:
    """Return the storages of a tensor, or of the tensors in nested lists."""
    return [*map(find_storage, list_tensors(value))]
