"""Unwrap modules that `torch.compile` has wrapped.

The compiler fails on the tensors of many clients, or takes minutes; a run compiles whole steps.
"""

from typing import Any

from torch import nn

# Attribute of a compiled module that holds the original module; the prefix of its tensor names.
ORIGINAL_MODULE_ATTRIBUTE = "_orig_mod"


class Uncompiled(nn.Module):
    """Replacement for a `torch.compile` wrapper that runs the wrapped module eagerly.

    It keeps the prefix `_orig_mod` in parameter names, and forwards attribute access to the wrapped
    module.
    """

    def __init__(self, inside: nn.Module) -> None:
        super().__init__()
        self.add_module(ORIGINAL_MODULE_ATTRIBUTE, inside)
        self.training = inside.training

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Call the module inside."""
        return getattr(self, ORIGINAL_MODULE_ATTRIBUTE)(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        if name == ORIGINAL_MODULE_ATTRIBUTE or name.startswith("__"):
            return super().__getattr__(name)
        return getattr(super().__getattr__(ORIGINAL_MODULE_ATTRIBUTE), name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name == ORIGINAL_MODULE_ATTRIBUTE or name in vars(self):
            super().__setattr__(name, value)
        else:
            setattr(getattr(self, ORIGINAL_MODULE_ATTRIBUTE), name, value)


def unwrap_compiled(model: nn.Module) -> nn.Module:
    """Remove `torch.compile` from a model and its submodules, which are replaced in place."""
    # Not `named_children`, which yields a module only once if it is registered twice.
    for name, child in [*model.named_modules(remove_duplicate=False)]:
        if name and "." not in name and (plain := unwrap_compiled(child)) is not child:
            model.add_module(name, plain)
    return Uncompiled(getattr(model, ORIGINAL_MODULE_ATTRIBUTE)) if is_compiled(model) else model


def is_compiled(module: nn.Module) -> bool:
    """Return whether a module is the wrapper that `torch.compile` returns.

    The class is recognized by its name, because importing it takes seconds.
    """
    return type(module).__name__ == "OptimizedModule" and hasattr(module, ORIGINAL_MODULE_ATTRIBUTE)
