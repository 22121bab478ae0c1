"""Copy a model without copying its frozen parameters, and detect changes of these parameters."""

from collections.abc import Collection, Iterable, Iterator, Mapping
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor, nn

from fedlocal.objective.network.quantized import is_quantized, make_quantized_memo
from fedlocal.utils.device import get_gpu_memory_budget
from fedlocal.utils.memory import read_available_memory
from fedlocal.utils.torch_private import LightweightDispatchMode, is_mutating_operation

# Largest number of elements that a check reads at once, which bounds its temporary tensors.
_BLOCK = 1 << 20
_INTEGER_DTYPE_BY_SIZE = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


def find_shareable_frozen_parameters(model: nn.Module) -> dict[str, nn.Parameter]:
    """Return a model's frozen parameters (`requires_grad=False`), by name.

    Parameters whose memory cannot safely be shared between copies of the model, such as sparse
    ones, are left out.
    """
    return {
        n: p for n, p in model.named_parameters() if not p.requires_grad and _can_share_memory(p)
    }


def count_frozen_bytes(model: nn.Module) -> int:
    """Return the size in bytes of the frozen parameters that copies of a model can share."""
    return sum(parameter.nbytes for parameter in find_shareable_frozen_parameters(model).values())


def make_weight_sharing_memo(parameters: Iterable[nn.Parameter]) -> dict[int, Any]:
    """Return a `deepcopy` memo that maps these parameters to new ones with the same memory.

    Freezing, casting or moving a new parameter leaves the original as it is; writing does not.
    """
    shared = [*filter(_can_share_memory, parameters)]
    plain = {id(p): nn.Parameter(p.data, p.requires_grad) for p in shared if not is_quantized(p)}
    return plain | make_quantized_memo(shared)


def copy_sharing_frozen(model: nn.Module, unshared_names: Collection[str] = ()) -> nn.Module:
    """Return a deep copy of a model that shares the memory of its frozen parameters.

    `unshared_names` names frozen parameters that will be modified, and are therefore copied as
    well.
    """
    shared = (
        one
        for name, one in find_shareable_frozen_parameters(model).items()
        if name not in unshared_names
    )
    return deepcopy(model, make_weight_sharing_memo(shared))


def clone_shared_frozen_parameters(model: nn.Module, original: nn.Module) -> None:
    """Clone the frozen parameters that a model shares with `original`, if memory suffices.

    Quantized parameters stay shared.
    """
    addresses = {
        p.data_ptr() for p in original.parameters() if _can_share_memory(p) and not is_quantized(p)
    }
    shared = [
        one
        for one in find_shareable_frozen_parameters(model).values()
        if one.data_ptr() in addresses
    ]
    if has_memory_to_copy(shared):
        for parameter in shared:
            parameter.data = parameter.data.clone()


def has_memory_to_copy(parameters: Collection[Tensor]) -> bool:
    """Return whether the parameters' device has enough free memory to copy them.

    As a safety margin, twice their size must be available.
    """
    nbytes = sum(one.nbytes for one in parameters)
    device = next((p.device for p in parameters), None)
    if device is None:
        return True
    available = (
        read_available_memory() if device.type == "cpu" else get_gpu_memory_budget(device) - nbytes
    )
    return 2 * nbytes <= available


def _can_share_memory(parameter: nn.Parameter) -> bool:
    """Return whether copies of a model can safely share this parameter's memory."""
    # An unknown subclass may have attributes that only its own copy keeps.
    is_subclass = nn.Parameter in type(parameter).__mro__[1:] and not is_quantized(parameter)
    is_dense = parameter.layout == torch.strided and not parameter.is_quantized
    return is_dense and not is_subclass and not parameter.is_inference()


def split_into_blocks(tensor: Tensor) -> tuple[Tensor, ...]:
    """Split a tensor along its first axis into views of about a million elements each.

    Processing one block at a time bounds the size of temporary tensors.
    """
    if tensor.numel() <= _BLOCK:
        return (tensor,)
    return tensor.split(max(1, _BLOCK * len(tensor) // tensor.numel()))


def get_sparse_indices_and_values(tensor: Tensor) -> tuple[Tensor, Tensor]:
    """Return the indices and the values of a sparse tensor."""
    entries = tensor.detach().to_sparse_coo().coalesce()
    return entries.indices(), entries.values()


def compute_frozen_checksums(model: nn.Module) -> dict[str, int]:
    """Return a checksum of each frozen parameter, by name, to detect later modifications."""
    return {
        name: compute_tensor_checksum(parameter.detach())
        for name, parameter in find_shareable_frozen_parameters(model).items()
    }


def find_changed_frozen_parameter(model: nn.Module, checksums: Mapping[str, int]) -> str | None:
    """Return the name of a frozen parameter whose checksum has changed; None if there is none."""
    now = compute_frozen_checksums(model)
    return next((name for name in checksums if now.get(name) != checksums[name]), None)


def compute_tensor_checksum(tensor: Tensor) -> int:
    """Return a checksum of a tensor: the sum of its elements reinterpreted as integers.

    Unlike a floating-point sum, the result does not depend on the number of threads.
    """
    return int(sum_as_integers(tensor))


def sum_as_integers(tensor: Tensor) -> Tensor:
    """Return the checksum of `compute_tensor_checksum` on the tensor's device, without waiting."""
    values = torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor
    total = torch.zeros((), dtype=torch.int64, device=tensor.device)
    for block in split_into_blocks(values.view(_INTEGER_DTYPE_BY_SIZE[values.element_size()])):
        total += block.sum()
    return total


class FrozenParameterGuard(LightweightDispatchMode):
    """Torch dispatch mode that protects a model's frozen parameters from in-place operations.

    Inside the context, such an operation is applied to a temporary copy of the parameter.

    Attributes:
        changed: Names of the parameters that the writes would have changed.
    """

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self._spans = {
            name: _get_address_range(one)
            for name, one in find_shareable_frozen_parameters(model).items()
        }
        self.changed: list[str] = []

    def __torch_dispatch__(
        self, operation: Any, types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        """Call the operation, on a copy of its target if that is part of a frozen parameter."""
        keywords = kwargs or {}
        target = (
            keywords.get("out", args[0] if args else None)
            if is_mutating_operation(operation)
            else None
        )
        if (name := next(self._find_owners(target), None)) is None:
            return operation(*args, **keywords)
        assert target is not None
        copy = target.clone()
        if "out" in keywords:
            operation(*args, **keywords | {"out": copy})
        else:
            operation(copy, *args[1:], **keywords)
        if not torch.equal(copy, target):
            self.changed.append(name)
        return target

    def _find_owners(self, target: Any) -> Iterator[str]:
        """Yield the names of the frozen parameters whose memory contains the tensor `target`."""
        if isinstance(target, Tensor) and target.layout == torch.strided:
            yield from (name for name, span in self._spans.items() if target.data_ptr() in span)


def _get_address_range(tensor: Tensor) -> range:
    """Return the range of memory addresses that a contiguous tensor occupies."""
    return range(tensor.data_ptr(), tensor.data_ptr() + tensor.nbytes)
