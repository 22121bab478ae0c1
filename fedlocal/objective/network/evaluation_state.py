"""Evaluate models that keep values between calls in eval mode, such as cached attention biases.

A run evaluates many sets of parameters with one module, so a value that the module derived from one
set would enter the outputs of the next. Such a model is evaluated on a new copy of its modules in
every call, which is switched to eval mode once it has the parameters.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from dataclasses import replace
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

from fedlocal.objective.checks.dry_run import TRIAL_SEED
from fedlocal.objective.gradients import LocalParts
from fedlocal.objective.network.frozen import (
    FrozenParameterGuard,
    copy_sharing_frozen,
    find_shareable_frozen_parameters,
    make_quantized_memo,
)
from fedlocal.utils.torch_private import has_forward_hook
from fedlocal.vectors.rng import draw_probe_noise
from fedlocal.vectors.trees import ParamSpec, leaves, tree_map

if TYPE_CHECKING:
    from fedlocal.objective.objective import Objective

# Largest change of a parameter or buffer in the check.
_PERTURBATION = 0.02


def ensure_stateless_evaluation(
    objective: Objective, x: Tensor, local_parts: LocalParts, inputs: Tensor
) -> Objective:
    """Return an objective whose outputs in eval mode do not depend on earlier calls.

    If a test call shows that the model keeps state between calls, the result copies the model for
    each evaluation. Otherwise `objective` itself is returned.

    Args:
        objective: The model with its loss and data. Its eval-mode model must not have been called
            yet.
        x: The initial shared parameters as a flat vector, [P].
        local_parts: The initial personal parameters and buffers.
        inputs: Some examples in the format of `objective.x`, [B, ...].
    """
    if has_only_builtin_layers(objective.evaluated) or _is_stateless_in_eval_mode(
        objective, x, local_parts, inputs
    ):
        return objective
    return replace(objective, caches_in_eval=True)


def has_only_builtin_layers(model: nn.Module) -> bool:
    """Return whether all layers come from torch or fedlocal, and so cache nothing between calls.

    A layer with a forward hook or a replaced `forward` does not count as built in.
    """
    return all(
        type(layer).__module__.startswith(("torch.nn.modules.", "fedlocal.models."))
        and "forward" not in vars(layer)
        and not has_forward_hook(layer)
        for layer in model.modules()
    )


def copy_model_sharing_parameters(model: nn.Module) -> nn.Module:
    """Return a deep copy of a model that shares the parameters of the original.

    Buffers are copied, because `forward` may write to them. The copy is briefly switched to train
    mode, which by convention clears caches of eval mode.
    """
    memo = {id(parameter): parameter for parameter in model.parameters()}
    copied = deepcopy(model, memo | make_quantized_memo(model.parameters()))
    with use_train_mode(copied):
        return copied


@contextmanager
def use_train_mode(model: nn.Module) -> Iterator[None]:
    """Put a model into train mode inside the context; restore each layer's mode afterwards.

    Callers replace parameters inside this context: by convention `train()` clears the values that a
    model has cached in eval mode, and `eval()` may compute them again.
    """
    modes = [(layer, layer.training) for layer in model.modules()]
    was_training = model.training
    model.train()
    yield
    model.train(was_training)
    for layer, training in modes:
        layer.training = training


def rebind_parameters_as_views(model: nn.Module, spec: ParamSpec, flat_parameters: Tensor) -> None:
    """Turn a model's parameters into views of the flat vector `flat_parameters`, to save memory.

    `flat_parameters` [P] must hold the parameters' values in the layout `spec`. Nothing changes if
    `flat_parameters` is not on the CPU, or if a layer overrides `train()`.
    """
    # A GPU's kernels may need aligned weights, and a custom `train()` may write to parameters.
    if not flat_parameters.is_cpu or has_custom_train_method(model):
        return
    parameters = dict(model.named_parameters())
    for name, view in spec.named(flat_parameters).items():
        one = parameters[name]
        if type(one) is nn.Parameter and (one.dtype, one.stride()) == (view.dtype, view.stride()):
            one.data = view


def has_custom_train_method(model: nn.Module) -> bool:
    """Return whether any layer overrides `nn.Module.train`."""
    return any(type(layer).train is not nn.Module.train for layer in model.modules())


def copy_for_one_evaluation(model: nn.Module) -> nn.Module:
    """Return a fresh copy of a model in eval mode, for a single call with other parameters.

    A model that overrides `train()` enters eval mode only after it has received the parameters, so
    that whatever it caches is derived from them.
    """
    copied = copy_model_sharing_parameters(model)
    if has_custom_train_method(copied):
        modes = ExitStack()
        modes.enter_context(use_train_mode(copied))
        copied.register_forward_pre_hook(lambda *_: modes.close(), prepend=True)
    return copied


@torch.no_grad()
def check_eval_keeps_frozen_weights(model: nn.Module) -> None:
    """Raise ValueError if switching a model to eval mode changes a frozen parameter.

    This happens when a layer merges LoRA weights in `eval()`. All copies of the model share the
    frozen parameters, so the change would corrupt their results.
    """
    if not has_custom_train_method(model) or not (
        frozen := find_shareable_frozen_parameters(model)
    ):
        return
    trial = copy_sharing_frozen(model)
    copies = find_shareable_frozen_parameters(trial)
    with FrozenParameterGuard(trial) as barrier:
        trial.train()
        for parameter in (one for one in trial.parameters() if one.requires_grad):
            # Untrained adapters are zero, so merging them would change nothing.
            parameter += 0.02
        trial.eval()
    for name, parameter in frozen.items():
        is_replaced = copies[name].data_ptr() != parameter.data_ptr()
        if name in barrier.changed or (is_replaced and not torch.equal(copies[name], parameter)):
            raise ValueError(
                f"the model's eval() changes the frozen parameter {name}, so its scores would be"
                " wrong; turn that off, as merge_weights=False does for the layers of loralib"
            )


@torch.no_grad()
def _is_stateless_in_eval_mode(
    objective: Objective, x: Tensor, local_parts: LocalParts, inputs: Tensor
) -> bool:
    """Test whether a model's output in eval mode is unaffected by earlier calls.

    A copy of the model is called on `inputs`, first with the shared parameters `x` and the personal
    parameters and buffers `local_parts`, then with perturbed values. The second output must equal
    that of a fresh copy bit for bit. If a call raises, the result is False: treating a model as
    stateful costs only time.
    """
    key = torch.tensor(TRIAL_SEED, device=x.device) if objective.random.in_eval else ()
    x, local_parts = tree_map(torch.clone, (x, local_parts))
    used = replace(objective, evaluated=copy_model_sharing_parameters(objective.evaluated))
    generator = torch.Generator().manual_seed(TRIAL_SEED)
    try:
        used.output(x, local_parts, inputs, key)
        for vector in leaves((x, local_parts)):
            # `data` keeps the address and the version, by which a cache may identify a tensor.
            noise = draw_probe_noise(vector, generator, is_uniform=True).abs_()
            vector.data.add_(noise, alpha=_PERTURBATION)
        again = used.output(x, local_parts, inputs, key)
        fresh = replace(objective, caches_in_eval=True).output(x, local_parts, inputs, key)
        return torch.equal(again, fresh)
    except Exception:
        # The changed parameters may be invalid for the model.
        return False
