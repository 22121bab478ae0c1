"""Apply the settings `frozen_dtype` and `gradient_checkpointing` to a model.

Transformers' own checkpointing would draw other dropout masks in the backward pass, because it
restores torch's generators and a run derives its random numbers from a key. It is also off in eval
mode, in which the checks before a run record a graph too. So `RecomputingForward` replaces it.
"""

from collections.abc import Iterator, Sequence
from copy import deepcopy
from itertools import count
from typing import Any

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from fedlocal.objective.network.frozen import (
    find_shareable_frozen_parameters,
    is_quantized,
    make_weight_sharing_memo,
    split_into_blocks,
)
from fedlocal.objective.network.model import (
    check_model,
    copy_model_sharing_frozen,
    freeze_parameters,
    unwrap_compiled,
)
from fedlocal.objective.network.upcasting import (
    ForwardWrapper,
    UpcastingForward,
    enable_upcasting,
    parse_frozen_dtype,
)
from fedlocal.objective.randomness.seeding import capture_rng_for_recomputation
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)


def apply_memory_options(
    model: nn.Module,
    frozen: Sequence[str],
    frozen_dtype: Any = None,
    gradient_checkpointing: bool = False,
) -> nn.Module:
    """Return a model that saves memory by 16-bit frozen parameters or gradient checkpointing.

    The given model is not modified, but the result may share its tensors. If neither option is set,
    the model itself is returned.

    Args:
        model: The model.
        frozen: Patterns of parameters to freeze, in addition to those without `requires_grad`.
        frozen_dtype: The dtype in which frozen parameters are stored, or its name.
        gradient_checkpointing: Whether layers of Transformers models recompute their activations in
            the backward pass.

    Raises:
        ValueError: A setting or the model is invalid.
    """
    storage = parse_frozen_dtype(frozen_dtype)
    if not isinstance(gradient_checkpointing, bool):
        raise ValueError(
            f"gradient_checkpointing must be True or False, got {gradient_checkpointing!r}"
        )
    if storage is None and not gradient_checkpointing:
        return model
    check_model(model)
    model = unwrap_compiled(copy_model_sharing_frozen(model, shared=model.parameters()))
    if gradient_checkpointing:
        enable_gradient_checkpointing(model)
        # Transformers models then create a key-value cache only if a call asks for one.
        configs: list[Any] = [vars(module).get("config") for module in model.modules()]
        for config in configs:
            if getattr(config, "use_cache", False):
                config.use_cache = False
    if storage is None:
        return model
    freeze_parameters(model, frozen)
    return _cast_frozen_parameters(model, storage)


def describe_memory_options(model: nn.Module) -> str:
    """Return a phrase for messages that names a model's memory-saving option; "" if none.

    An example is "gradient_checkpointing is set to save memory".
    """
    if any(map(is_quantized, model.parameters())):
        return "the model is quantized to save memory"
    if RecomputingForward.find_all(model):
        return "gradient_checkpointing is set to save memory"
    return "frozen_dtype is set to save memory" if UpcastingForward.find_all(model) else ""


def enable_gradient_checkpointing(model: nn.Module) -> None:
    """Turn on gradient checkpointing in place, or warn that the model has no layers for it."""
    layers = [*_find_checkpointable_layers(model)]
    for layer in layers:
        if RecomputingForward.find(layer) is None:
            RecomputingForward(layer).install()
    if not layers:
        log.warning(
            "gradient_checkpointing has no effect: the model has no layers of Transformers that"
            " support it; model=gpt has model.checkpointing=true, and accumulate= saves memory"
            " with any model"
        )


def _cast_frozen_parameters(model: nn.Module, storage_dtype: torch.dtype) -> nn.Module:
    """Return a copy of a model whose frozen parameters are stored in the 16-bit `storage_dtype`.

    The copy upcasts them whenever it uses them. If there is no such parameter to cast, a warning is
    logged and the model itself is returned.
    """
    frozen = [
        p
        for p in find_shareable_frozen_parameters(model).values()
        if p.is_floating_point() and not is_quantized(p)
    ]
    if not frozen:
        log.warning(
            "frozen_dtype has no effect: the model has no frozen parameters; name some in"
            " model.frozen (frozen= in simulate), or use LoRA adapters"
        )
        return model
    stored = {id(one): _cast_to_storage_dtype(one, storage_dtype) for one in frozen}
    model = deepcopy(model, make_weight_sharing_memo(model.parameters()) | stored)
    enable_upcasting(model, storage_dtype)
    return model


def _cast_to_storage_dtype(parameter: nn.Parameter, storage_dtype: torch.dtype) -> nn.Parameter:
    """Return a frozen parameter cast to the dtype `storage_dtype`.

    Raises:
        ValueError: `storage_dtype` is float16, and a value is too large for it.
    """
    stored = parameter.detach().to(storage_dtype)
    blocks = zip(split_into_blocks(parameter), split_into_blocks(stored), strict=True)
    if storage_dtype is torch.float16 and any((a.isfinite() & b.isinf()).any() for a, b in blocks):
        raise ValueError(
            "frozen_dtype=float16 holds magnitudes up to 65504, and a frozen parameter has larger"
            " ones; use frozen_dtype=bfloat16"
        )
    return nn.Parameter(stored, False)


class RecomputingForward(ForwardWrapper):
    """Wrapper of a layer's `forward` that applies gradient checkpointing.

    Only the layer's inputs are stored. Its activations are recomputed in the backward pass, with
    the same dropout masks.
    """

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the layer; its activations are kept only if it writes to a key-value cache."""
        forward = self.__wrapped__
        has_cache = any(
            _is_transformers_instance(one, "Cache") for one in (*args, *kwargs.values())
        )
        if has_cache or not torch.is_grad_enabled():
            return forward(*args, **kwargs)
        replay = capture_rng_for_recomputation()
        calls = count()

        def run(*inputs: Any) -> Any:
            if next(calls) == 0:
                return forward(*inputs, **kwargs)
            with replay():
                return forward(*inputs, **kwargs)

        return checkpoint(run, *args, use_reentrant=False)


def _find_checkpointable_layers(module: nn.Module) -> Iterator[nn.Module]:
    """Yield the outermost modules that Transformers marks for checkpointing."""
    if _is_transformers_instance(module, "GradientCheckpointingLayer"):
        yield module
        return
    for child in module.children():
        yield from _find_checkpointable_layers(child)


def _is_transformers_instance(value: Any, class_name: str) -> bool:
    """Return whether a value is an instance of Transformers' `class_name`, without imports."""
    bases = type(value).__mro__
    return any(
        one.__name__ == class_name and one.__module__.startswith("transformers.") for one in bases
    )
