"""Gradient checkpointing of the layers of Transformers models.

Transformers' own checkpointing would draw other dropout masks in the backward pass, because it
restores torch's generators and a run derives its random numbers from a key. It is also off in eval
mode, in which the checks before a run record a graph too.
"""

from collections.abc import Iterator
from itertools import count
from typing import Any

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from fedlocal.objective.network.forward_wrapper import ForwardWrapper
from fedlocal.objective.randomness.keyed_random import capture_rng_for_recomputation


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


def wrap_checkpointable_layers(model: nn.Module) -> bool:
    """Turn on gradient checkpointing, in place, for all Transformers layers that support it.

    Returns:
        Whether the model has any such layer.
    """
    layers = [*_find_checkpointable_layers(model)]
    for layer in layers:
        if RecomputingForward.find(layer) is None:
            RecomputingForward(layer).install()
    return bool(layers)


def disable_kv_caches(model: nn.Module) -> None:
    """Keep Transformers models from creating a key-value cache, unless a call asks for one."""
    configs: list[Any] = [vars(module).get("config") for module in model.modules()]
    for config in configs:
        if getattr(config, "use_cache", False):
            config.use_cache = False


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
