"""Share the quantized weights of bitsandbytes between copies of a model, without importing it.

A quantized parameter holds integer codes, and has their scales in attributes. The first call of an
8-bit layer moves these attributes to the layer's `state`, so two copies of a layer may share the
memory of a parameter, but never the object.
"""

from collections.abc import Iterable, Iterator
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor, nn

from fedlocal.data.lazy.structures import iterate_leaf_values
from fedlocal.utils.errors import HookError
from fedlocal.utils.torch_private import build_storage_sharing_memo

# Attribute of a module that has the hook of `register_quantized_load_hook`.
_IS_GUARDED = "_fedlocal_guards_loading"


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


def list_quantization_tensors(parameter: Tensor) -> list[Tensor]:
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
        held for one in parameters for held in list_quantization_tensors(one)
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
            _initialize_8_bit_state(layer)
        if hasattr(layer, "support_avx512bf16_for_cpu"):
            # An evaluation would repack the weight in a format that has no backward pass.
            layer.support_avx512bf16_for_cpu = False
        register_quantized_load_hook(layer)
        # This hook precedes that of bitsandbytes, which refuses an averaged `weight_format`.
        register_quantized_load_hook(model)
    return model


def _initialize_8_bit_state(layer: Any) -> None:
    """Move an 8-bit bitsandbytes layer's int8 weights and scales into `layer.state`.

    The layer would otherwise do this in its first call. Both end up on the device of
    `layer.weight`.
    """
    if layer.weight.CB is not None:
        layer.init_8bit_state()
    if layer.state.SCB is not None:
        # Moving a model leaves both on the previous device.
        layer.state.CB = layer.weight.data
        layer.state.SCB = layer.state.SCB.to(layer.weight.device)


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
    """Pre-hook of `load_state_dict` that keeps the weights of all quantized layers unchanged."""
    for name, layer in find_quantized_layers(module).items():
        _skip_layer_entries(layer, state_dict, prefix + f"{name}.".lstrip("."))


def _skip_layer_entries(layer: nn.Module, state_dict: dict[str, Any], prefix: str) -> None:
    """Edit a `state_dict` in place so that loading it leaves one quantized layer's weight as is.

    The layer's quantization entries, whose keys start with `prefix`, are removed, and its `weight`
    entry is set to its current weight.

    Raises:
        HookError: An entry differs from the layer's current value.
    """
    for key, current in _list_quantized_entries(layer):
        if not _is_equal_up_to_rounding(state_dict.pop(prefix + key, current), current):
            raise HookError(
                f"load_state_dict got other values for {prefix}{key}, but a quantized layer cannot"
                " change; load only the trained tensors, or build the model from that base"
            )
    state_dict[f"{prefix}weight"] = layer.weight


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
