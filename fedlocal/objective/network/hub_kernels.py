"""Keep Transformers models from replacing their layers with downloaded kernels.

From version 5.27 a loaded model does so by default, for its present device, at each change between
`train()` and `eval()`. Such kernels are made neither for `torch.vmap` nor for tracing.
"""

from typing import Any

from torch import nn


def disable_hub_kernels(model: nn.Module) -> nn.Module:
    """Stop Transformers models from using kernels downloaded from the Hugging Face Hub.

    Such kernels are not made for `torch.vmap` or tracing. `model` and its submodules are changed in
    place, and `model` is returned.
    """
    modules: list[Any] = [*model.modules()]
    for module in modules:
        # A wrapper may forward reads of the attribute to the inner model, but not assignments.
        if _is_transformers_model(module) and getattr(module, "use_kernels", False):
            module.use_kernels = False
    return model


def _is_transformers_model(module: nn.Module) -> bool:
    """Return whether a module is a Hugging Face Transformers model, without importing it."""
    return any(base.__module__ == "transformers.modeling_utils" for base in type(module).__mro__)
