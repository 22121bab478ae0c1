"""Share a model's frozen and quantized parameters between its copies, and detect their changes.

The quantized weights are those of bitsandbytes, which is never imported. A quantized parameter
holds integer codes, and has their scales in attributes. The first call of an 8-bit layer moves
these attributes to the layer's `state`, so two copies of a layer may share the memory of a
parameter, but never the object.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor, nn

from fedlocal.data.lazy.structures import iterate_leaf_values
from fedlocal.utils.checks import HookError
from fedlocal.utils.machine.device import get_gpu_memory_budget
from fedlocal.utils.machine.memory import read_available_memory
from fedlocal.utils.torch_private import (
    LightweightDispatchMode,
    build_storage_sharing_memo,
    is_mutating_operation,
)

# Largest number of elements that a check reads at once, which bounds its temporary tensors.
_BLOCK = 1 << 20
_INTEGER_DTYPE_BY_SIZE = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}

# Attribute of a module that has the hook of `register_quantized_load_hook`.
_IS_GUARDED = "_fedlocal_guards_loading"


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
    frozen = find_shareable_frozen_parameters(model)
    shared = (one for name, one in frozen.items() if name not in unshared_names)
    return deepcopy(model, make_weight_sharing_memo(shared))


def clone_shared_frozen_parameters(model: nn.Module, original: nn.Module) -> None:
    """Clone the frozen parameters that a model shares with `original`, if memory suffices.

    Quantized parameters stay shared.
    """
    addresses = {
        p.data_ptr() for p in original.parameters() if _can_share_memory(p) and not is_quantized(p)
    }
    frozen = find_shareable_frozen_parameters(model)
    shared = [one for one in frozen.values() if one.data_ptr() in addresses]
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
            name: range(one.data_ptr(), one.data_ptr() + one.nbytes)
            for name, one in find_shareable_frozen_parameters(model).items()
        }
        self.changed: list[str] = []

    def __torch_dispatch__(
        self, operation: Any, types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        """Call the operation, on a copy of its target if that is part of a frozen parameter."""
        keywords = kwargs or {}
        target = keywords.get("out", args[0] if args else None)
        is_write = is_mutating_operation(operation)
        if not (is_write and isinstance(target, Tensor) and target.layout == torch.strided):
            return operation(*args, **keywords)
        owners = (name for name, span in self._spans.items() if target.data_ptr() in span)
        if (name := next(owners, None)) is None:
            return operation(*args, **keywords)
        copy = target.clone()
        if "out" in keywords:
            operation(*args, **keywords | {"out": copy})
        else:
            operation(copy, *args[1:], **keywords)
        if not torch.equal(copy, target):
            self.changed.append(name)
        return target


def is_quantized(tensor: Any) -> bool:
    """Return whether a value is a frozen parameter that bitsandbytes has quantized."""
    if type(tensor) is nn.Parameter or not isinstance(tensor, nn.Parameter):
        return False
    has_8_bits = "SCB" in vars(tensor) and tensor.dtype == torch.int8
    return not tensor.requires_grad and (has_8_bits or vars(tensor).get("quant_state") is not None)


def find_quantized_layers(model: nn.Module) -> dict[str, Any]:
    """Return the layers with a quantized weight, by name."""
    return {
        name.rpartition(".")[0]: model.get_submodule(name.rpartition(".")[0])
        for name, one in model.named_parameters()
        if is_quantized(one) and name.rpartition(".")[2] == "weight"
    }


def find_8_bit_states(model: nn.Module) -> dict[str, Any]:
    """Return the `state` object of each 8-bit bitsandbytes layer, keyed by its attribute path.

    This object holds the layer's int8 weights and their scales.
    """
    return {
        f"{name}.state".lstrip("."): layer.state
        for name, layer in find_quantized_layers(model).items()
        if hasattr(layer, "init_8bit_state")
    }


def _list_quantization_tensors(parameter: Tensor) -> list[Tensor]:
    """Return a bitsandbytes parameter followed by its auxiliary tensors, such as its scales."""
    values = [one for one in vars(parameter).values() if not isinstance(one, nn.Module)]
    return [parameter, *(one for one in iterate_leaf_values(values) if isinstance(one, Tensor))]


def make_quantized_memo(tensors: Iterable[Any]) -> dict[Any, Any]:
    """Return a `deepcopy` memo with which copies of quantized parameters share their memory.

    Each bitsandbytes parameter in `tensors` is mapped to a new object with the same underlying
    weights and scales. Other tensors are ignored.
    """
    parameters = [*filter(is_quantized, tensors)]
    memo = build_storage_sharing_memo(
        held for one in parameters for held in _list_quantization_tensors(one)
    )
    for parameter in parameters:
        alias = memo[id(parameter)] = parameter.data.as_subclass(type(parameter))
        for key, value in vars(parameter).items():
            # A parameter needs its layer only while it is being quantized.
            vars(alias)[key] = None if isinstance(value, nn.Module) else deepcopy(value, memo)
    # `deepcopy` keeps originals alive under the memo's id, which is free again after a merge.
    originals = memo.pop(id(memo), [])
    return memo | {id(originals): originals}


def initialize_quantized_layers(model: nn.Module) -> nn.Module:
    """Initialize quantized layers in place so that calls do not modify them; return the model."""
    for layer in find_quantized_layers(model).values():
        if hasattr(layer, "init_8bit_state"):
            # The first call would move the int8 weights and their scales into `layer.state`.
            if layer.weight.CB is not None:
                layer.init_8bit_state()
            if layer.state.SCB is not None:
                # Moving a model leaves both on the previous device.
                layer.state.CB = layer.weight.data
                layer.state.SCB = layer.state.SCB.to(layer.weight.device)
        if hasattr(layer, "support_avx512bf16_for_cpu"):
            # An evaluation would repack the weight in a format that has no backward pass.
            layer.support_avx512bf16_for_cpu = False
        register_quantized_load_hook(layer)
        # This hook precedes that of bitsandbytes, which refuses an averaged `weight_format`.
        register_quantized_load_hook(model)
    return model


def register_quantized_load_hook(module: nn.Module) -> None:
    """Register a hook with which `load_state_dict` skips a module's quantized weights.

    The loaded `state_dict` may omit these entries or hold their current values; other values raise
    HookError. Without the hook, a 4-bit bitsandbytes layer refuses its own `state_dict`, and so
    does an 8-bit layer that has been called.
    """
    if not vars(module).get(_IS_GUARDED):
        vars(module)[_IS_GUARDED] = True
        module.register_load_state_dict_pre_hook(_skip_quantized_weights_on_load)


def get_state_without_quantized(model: nn.Module) -> dict[str, Any]:
    """Return a model's `state_dict` without the weights and scales of its quantized layers."""
    entries = model.state_dict()
    for name, layer in find_quantized_layers(model).items():
        for key, _ in _list_quantized_entries(layer):
            entries.pop(f"{name}.{key}".lstrip("."), None)
    return entries


def _list_quantized_entries(layer: nn.Module) -> Iterator[tuple[str, Tensor]]:
    """Yield (key, tensor) for the quantized weight and its scales in a layer's `state_dict`."""
    for key, tensor in layer.state_dict().items():
        if key.partition(".")[0] in ("weight", "weight_format", "SCB"):
            yield key, tensor


def _skip_quantized_weights_on_load(
    module: nn.Module, state_dict: dict[str, Any], prefix: str, *_: Any
) -> None:
    """Edit a `state_dict` in place so that loading it leaves all quantized weights as they are.

    Raises:
        HookError: An entry differs from a quantized layer's current value.
    """
    for name, layer in find_quantized_layers(module).items():
        path = prefix + f"{name}.".lstrip(".")
        for key, current in _list_quantized_entries(layer):
            if not _is_equal_up_to_rounding(state_dict.pop(path + key, current), current):
                raise HookError(
                    f"load_state_dict got other values for {path}{key}, but a quantized layer"
                    " cannot change; load only the trained tensors, or build the model from that"
                    " base"
                )
        state_dict[f"{path}weight"] = layer.weight


def _is_equal_up_to_rounding(loaded: Tensor, current: Tensor) -> bool:
    """Return whether a tensor from a `state_dict` matches a quantized layer's current tensor.

    Averaging identical `state_dict`s causes rounding errors, so a relative difference of 1e-4 is
    tolerated, and a difference of 1 for integers.
    """
    loaded = loaded.detach().to(current.device)
    if loaded.is_set_to(current) or loaded.equal(current):
        return True
    truncation = 0 if current.is_floating_point() else 1
    return loaded.shape == current.shape and torch.allclose(
        loaded.float(), current.float(), rtol=1e-4, atol=truncation, equal_nan=True
    )


class QuantizedBase:
    """Guard that keeps the quantized weights of a base model, as in QLoRA, constant.

    All models of a run share the memory of these weights. `restore` undoes reassignments, and
    `check` raises an error if the values have been overwritten.

    Attributes:
        parameters: The quantized parameters, by name.
    """

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self.parameters = {n: one for n, one in module.named_parameters() if is_quantized(one)}
        self._memory = [(one, one.data) for one in self.parameters.values()]
        self._states = [(one, dict(vars(one))) for one in find_8_bit_states(module).values()]
        self._checksums = {name: self._compute_checksums(name) for name in self.parameters}

    def restore(self) -> None:
        """Undo reassignments of quantized weights, as when peft merges an adapter."""
        for parameter, memory in self._memory:
            parameter.data = memory
        for state, attributes in self._states:
            vars(state).clear()
            vars(state).update(attributes)

    def check(self, path: str) -> None:
        """Raise HookError if a quantized parameter has changed; `path` is the module's name."""
        for name, checksums in self._checksums.items():
            if self._compute_checksums(name) != checksums:
                raise HookError(
                    f"a hook has changed the quantized parameter {name} of {path}, which all models"
                    " and messages share; write only to trained tensors, or use load_state_dict(),"
                    " and load your base model again"
                )

    def _compute_checksums(self, name: str) -> list[int]:
        """Return checksums of the codes and scales of the quantized parameter `name`."""
        tensors = _list_quantization_tensors(self._module.get_parameter(name))
        layer = self._module.get_submodule(name.rpartition(".")[0])
        tensors += [one.SCB for one in find_8_bit_states(layer).values() if one.SCB is not None]
        return [compute_tensor_checksum(one.detach()) for one in tensors]
