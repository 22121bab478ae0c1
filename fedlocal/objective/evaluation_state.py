"""Evaluate models that keep values between calls in eval mode, such as cached attention biases.

A run evaluates many sets of parameters with one module, so a value that the module derived from one
set would enter the outputs of the next. Such a model is evaluated on a new copy of its modules in
every call.
"""

from copy import deepcopy
from dataclasses import fields, replace

import torch
from torch import Tensor, nn

from fedlocal.objective.dry_run import KEY
from fedlocal.objective.gradients import LocalParts
from fedlocal.objective.objective import Objective
from fedlocal.utils.torch_private import has_forward_hook
from fedlocal.vectors.trees import Tree, leaves, tree_map

# Largest change of a parameter or buffer in the check.
_MOVED = 0.02


class CopyingObjective(Objective):
    """An objective that computes each output in eval mode on a new copy of `evaluated`."""

    def output(
        self,
        x: Tensor,
        own: LocalParts,
        inputs: Tensor,
        key: Tree = (),
        layout: torch.memory_format = torch.preserve_format,
    ) -> Tensor:
        """See `Objective.output`."""
        return Objective.output(_with_copy(self), x, own, inputs, key, layout)


def isolate_evaluations(
    objective: Objective, x: Tensor, own: LocalParts, inputs: Tensor
) -> Objective:
    """Return an objective whose outputs in eval mode do not depend on earlier calls.

    Args:
        objective: The objective, whose model `evaluated` has not been called.
        x: The initial shared parameters, [P].
        own: The initial personal parameters and buffers.
        inputs: Some examples in the format of `objective.x`, [B, ...].
    """
    if has_only_known_code(objective.evaluated) or _is_stateless(objective, x, own, inputs):
        return objective
    return CopyingObjective(
        **{each.name: getattr(objective, each.name) for each in fields(objective)}
    )


def has_only_known_code(model: nn.Module) -> bool:
    """Return whether all layers are torch's or fedlocal's, which keep no state in attributes."""
    return all(
        type(layer).__module__.startswith(("torch.nn.modules.", "fedlocal.models."))
        and "forward" not in vars(layer)
        and not has_forward_hook(layer)
        for layer in model.modules()
    )


def copy_modules(model: nn.Module) -> nn.Module:
    """Return a copy of a model that shares only its parameters; `forward` may write to buffers."""
    copied = deepcopy(model, {id(parameter): parameter for parameter in model.parameters()})
    clear_caches(copied)
    return copied


def clear_caches(model: nn.Module) -> None:
    """Call `train()`, which by convention clears the caches of eval mode, and restore the modes."""
    modes = [(layer, layer.training) for layer in model.modules()]
    was_training = model.training
    model.train()
    model.train(was_training)
    for layer, training in modes:
        layer.training = training


def _with_copy(objective: Objective) -> Objective:
    return replace(objective, evaluated=copy_modules(objective.evaluated))


@torch.no_grad()
def _is_stateless(objective: Objective, x: Tensor, own: LocalParts, inputs: Tensor) -> bool:
    """Return whether an output is bitwise independent of a call with other parameters before it.

    An unclear outcome counts as state, because copies cost only time.
    """
    key = torch.tensor(KEY, device=x.device) if objective.random[1] else ()
    x, own = tree_map(torch.clone, (x, own))
    used, generator = _with_copy(objective), torch.Generator().manual_seed(KEY)
    try:
        used.output(x, own, inputs, key)
        for vector in leaves((x, own)):
            # `data` keeps the address and the version, by which a cache may identify a tensor.
            vector.data += _MOVED * torch.rand(vector.shape, generator=generator).to(vector)
        again = used.output(x, own, inputs, key)
        return torch.equal(again, _with_copy(objective).output(x, own, inputs, key))
    except Exception:
        # The changed parameters may be invalid for the model.
        return False
