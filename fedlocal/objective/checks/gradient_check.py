"""Compare the objective's gradient with the gradient from `backward()`.

The objective swaps the parameters in the attributes of the model's modules. If `forward` reads a
parameter in another way, such as through a Python list or another stored reference, that parameter
would silently keep its initial value.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor, nn

from fedlocal.objective.checks.dry_run import (
    IN_PLACE_ADVICE,
    TRIAL_SEED,
    copy_model_sharing_frozen,
    suppress_errors_except_oom,
)
from fedlocal.objective.checks.tolerances import record_numeric_precision
from fedlocal.objective.checks.write_trial import StorageAccessLog, find_storage
from fedlocal.objective.gradients import Batch, LocalParts
from fedlocal.objective.network.forward import assemble_model_batch, call_model
from fedlocal.objective.network.frozen import split_into_blocks
from fedlocal.objective.objective import Objective
from fedlocal.objective.precision import call_in_at_least_float32, use_full_precision
from fedlocal.vectors.rng import draw_probe_noise
from fedlocal.vectors.trees import Tree, is_present, load_flat_vector, tree_map

# Standard deviations of the parameter noise, tried in turn, since large noise may overflow.
PERTURBATIONS = (0.1, 0.01, 0.001)


@use_full_precision()
def check_gradient_matches_backward(
    objective: Objective, x: Tensor, local_parts: LocalParts, example_indices: Tensor
) -> None:
    """Raise ValueError if fedlocal's gradient differs from a plain `backward()` on a model copy.

    fedlocal substitutes a client's parameters in the modules' attributes, which goes wrong if
    `forward` reads a parameter in another way, such as through a Python list. Both gradients are
    computed at randomly perturbed parameters.

    Args:
        objective: Model, loss and examples.
        x: The initial parameters that clients exchange, flattened, [P].
        local_parts: The initial personal parameters and buffers.
        example_indices: Indices of the examples on which the gradients are compared, [B].
    """
    objective = replace(objective, precision="full", l2=0.0)
    key = torch.tensor(TRIAL_SEED, device=x.device) if objective.random.in_train else ()
    for noise_std in PERTURBATIONS:
        generator = torch.Generator().manual_seed(TRIAL_SEED)
        perturbed = draw_probe_noise(x, generator).mul_(noise_std).add_(x)
        personal = local_parts.personal
        if is_present(personal):
            personal = personal + noise_std * draw_probe_noise(personal, generator)
        parts = LocalParts(personal, local_parts.buffers)
        with _translate_in_place_error():
            gradient = objective.gradient(perturbed, parts, Batch(example_indices, key=key))
        if is_present(parts.buffers) and gradient.buffers.shape != parts.buffers.shape:
            raise ValueError(
                "forward changes the size of one of the buffers"
                f" {', '.join(objective.layout.buffers.names)}; register it with its final shape"
            )
        model = _copy_model_with_values(objective, perturbed, parts)
        # Free memory early: a site's memory use peaks in this check.
        del perturbed
        expected = _compute_reference_gradients(objective, model, example_indices, key)
        del model
        actual = objective.layout.shared.named(gradient.shared)
        if is_present(personal):
            actual |= objective.layout.personal.named(gradient.personal)
        grads = *expected.values(), *actual.values()
        # A finite sum proves that all entries are finite, without a temporary copy.
        doubtful = (grad for grad in grads if not grad.sum().isfinite())
        if all(block.isfinite().all() for grad in doubtful for block in split_into_blocks(grad)):
            break
    else:
        return
    expected = {name: grad for name, grad in expected.items() if grad.numel()}
    scale = max((float(grad.abs().max()) for grad in expected.values()), default=0.0)
    errors = {name: float((actual[name] - grad).abs_().max()) for name, grad in expected.items()}
    epsilon = torch.finfo(x.dtype).eps
    if max(errors.values(), default=0.0) > epsilon**0.5 * scale:
        del gradient, expected, actual, grads
        epsilon = max(
            epsilon,
            _find_gradient_machine_epsilon(
                objective, x, local_parts, Batch(example_indices, key=key)
            ),
        )
    for name, error in errors.items():
        if error > epsilon**0.5 * scale:
            raise ValueError(
                f"the gradient for {name} is not the one that backward() gives: forward reads this"
                " parameter without going through its module's attribute, for example by a Python"
                " list of parameters; use the attribute itself, or nn.ParameterList"
            )


def _find_gradient_machine_epsilon(
    objective: Objective, x: Tensor, parts: LocalParts, batch: Batch
) -> float:
    """Return the machine epsilon that sets the tolerance for comparing gradients on `batch`.

    Args:
        objective: The model, the loss and the training examples.
        x: The flat shared parameters at which the gradient is computed, [P].
        parts: The personal parameters and the buffers.
        batch: The batch.

    Returns:
        The epsilon of the coarsest dtype used in computing the gradient. It is 0 instead if the
        model bypasses `x` and `parts` and reads one of its original parameters, because a 16-bit
        tolerance could hide that error.
    """
    replaced = {find_storage(one) for one in objective.model.parameters() if one.requires_grad}
    # The model's own parameters may be views of x.
    x, parts = tree_map(torch.clone, (x, parts))
    compute = partial(objective.gradient, x, parts, batch)
    accesses = StorageAccessLog(())
    with suppress_errors_except_oom(), accesses:
        compute()
    return record_numeric_precision(compute).epsilon if replaced.isdisjoint(accesses.read) else 0.0


@contextmanager
def _translate_in_place_error() -> Iterator[None]:
    """Turn torch's error about an in-place write to a parameter into a clear ValueError."""
    try:
        yield
    except RuntimeError as error:
        if "modified inplace" not in str(error):
            raise
        raise ValueError(f"forward writes to a parameter{IN_PLACE_ADVICE}") from error


def _copy_model_with_values(objective: Objective, x: Tensor, parts: LocalParts) -> nn.Module:
    """Return a copy of the objective's model, loaded with values from flat vectors.

    `x` holds the shared parameters, [P], and `parts` the personal parameters and the buffers.
    """
    model = copy_model_sharing_frozen(objective.model)
    layout = objective.layout
    load_flat_vector(model, x, layout.shared)
    for spec, part in ((layout.personal, parts.personal), (layout.buffers, parts.buffers)):
        if is_present(part):
            load_flat_vector(model, part, spec)
    return model


def _compute_reference_gradients(
    objective: Objective, model: nn.Module, example_indices: Tensor, rng_key: Tree
) -> dict[str, Tensor]:
    """Compute each trained parameter's gradient, by name, with a plain `loss.backward()`.

    Args:
        objective: Provides the loss and the training examples.
        model: A copy of the objective's model, whose `.grad` attributes are filled.
        example_indices: Indices of the batch's examples, [B].
        rng_key: Seed of the model's random numbers, such as dropout masks; () if it draws none.
    """
    layout = objective.layout
    inputs, targets = objective.examples(Batch(example_indices))
    with torch.enable_grad(), objective.drawn_from(rng_key, inputs):
        loss = call_in_at_least_float32(
            objective.loss,
            *call_model(objective.task, model, assemble_model_batch(inputs, targets)),
        )
        if loss.requires_grad:
            loss.backward()
    trained = {*layout.shared.names, *layout.personal.names} - layout.shared.held
    return {
        name: torch.zeros_like(p) if p.grad is None else p.grad
        for name, p in model.named_parameters()
        if name in trained
    }
