"""Dry runs of a model and its loss on the clients' batches and on a test set."""

from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from functools import partial

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.data.clients.batches import BatchSize
from fedlocal.data.clients.clients import Clients
from fedlocal.objective.checks.dry_run import (
    TRIAL_SEED,
    DryRun,
    raise_if_out_of_memory,
    run_check_or_skip_on_oom,
)
from fedlocal.objective.checks.loss_choice import check_all_targets
from fedlocal.objective.checks.model_traits import DetachedLoss, ModelTraits, inspect_model
from fedlocal.objective.checks.set_sample import (
    NUM_TRIAL_EXAMPLES,
    DryRunBatchSizes,
    choose_num_dry_run_examples,
    draw_placeholder_examples,
    select_first_examples,
    trim_trailing_padding,
)
from fedlocal.objective.checks.write_trial import (
    assume_worst_case_state_writes,
    find_model_state_writes,
    merge_model_state_writes,
)
from fedlocal.objective.criteria import (
    Criterion,
)
from fedlocal.objective.gradients import LocalParts
from fedlocal.objective.loss_context import bind_trial_context, record_layers
from fedlocal.objective.network.forward import Task
from fedlocal.objective.network.model import (
    copy_model_sharing_frozen,
    copy_model_sharing_parameters,
    has_only_builtin_layers,
    set_train_mode,
)
from fedlocal.objective.network.parameter_names import BATCH_NORMS
from fedlocal.objective.network.writes import Writes
from fedlocal.objective.objective import Buffers, Loss, Objective
from fedlocal.objective.randomness.seeding import Randomness
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.trees import leaves, tree_map
from fedlocal.vectors.trial_noise import draw_probe_noise

# Eager steps with seeded generators are right whatever a model draws.
_UNKNOWN_TRAITS = ModelTraits(
    changed=(), random=Randomness(in_train=True, in_eval=True), unkeyed="forward"
)

# Largest change of a parameter or buffer in `ensure_stateless_evaluation`.
_PERTURBATION = 0.02


def detect_training_side_effects(
    model: nn.Module,
    loss: Loss,
    clients: Clients,
    batch_size: BatchSize,
    read_examples: Callable[[IntArray], tuple[Tensor, Tensor]],
    buffer_mode: Buffers,
    task: Task | None,
    trial_sizes: DryRunBatchSizes,
) -> tuple[ModelTraits, Writes, tuple[str, ...]]:
    """Run the model on training batches to detect its randomness and the state that it changes.

    The clients' largest and smallest batches are tried. `read_examples` maps example indices to the
    model's inputs and the targets. The model is put into train mode; with `buffer_mode` "frozen",
    modules that change buffers stay in eval mode.

    Returns:
        The model's use of random numbers and its changing buffers; all buffers, parameters and
        attributes that it modifies; and the names of the modules that stay in eval mode.
    """
    present = clients.present
    batch_sizes = clients.widths(batch_size)[present]
    if len(present):
        rows = select_first_examples(clients, present[batch_sizes.argmax()], NUM_TRIAL_EXAMPLES)
    else:
        rows = np.zeros(NUM_TRIAL_EXAMPLES, int)
    examples = read_examples(rows[: trial_sizes.covered])
    dry_run = DryRun(
        model, loss, *(examples if len(present) else draw_placeholder_examples(*examples)), task
    )
    eval_modules = ()

    def detect_side_effects(size: int) -> tuple[ModelTraits, Writes]:
        traits = _detect_traits_over_batches(dry_run, size)
        found = [find_model_state_writes(one, traits.changed) for one in dry_run.split(size)]
        writes = merge_model_state_writes(found, model)
        return traits._replace(changed=writes.buffers), writes

    def try_model() -> tuple[ModelTraits, Writes]:
        statistics = list_running_statistic_names(set_train_mode(model, eval_modules))
        return run_check_or_skip_on_oom(
            "of the model's state and random numbers; clients train eagerly, one at a time",
            detect_side_effects,
            trial_sizes.gradient,
            trial_sizes.least,
            fallback=(
                _UNKNOWN_TRAITS._replace(changed=statistics),
                assume_worst_case_state_writes(statistics),
            ),
        )

    traits, writes = try_model()
    if buffer_mode == "frozen" and traits.changed:
        eval_modules = tuple(dict.fromkeys(name.rpartition(".")[0] for name in traits.changed))
        traits, writes = try_model()
        if task is not None and traits.changed:
            raise ValueError(
                f"buffers=frozen keeps the layer of {traits.changed[0]} in eval mode, but forward"
                " still changes that buffer; let forward call model.train() only in evaluations"
            )
    if len(present) and batch_sizes.min() < len(rows):
        smallest = present[batch_sizes.argmin()]
        rows = select_first_examples(clients, smallest, int(batch_sizes.min()))
        set_train_mode(model, eval_modules)
        small = DryRun(model, loss, *read_examples(rows[: trial_sizes.gradient]), task)
        run_check_or_skip_on_oom(
            "of the smallest batch",
            lambda size: _check_smallest_batch(small.select(slice(size)), smallest),
            len(small.inputs),
            trial_sizes.least,
        )
    return traits, writes, eval_modules


def list_running_statistic_names(model: nn.Module) -> tuple[str, ...]:
    """Return the names of the buffers that the BatchNorm layers in train mode update."""
    owners = {
        name: model.get_submodule(name.rpartition(".")[0]) for name, _ in model.named_buffers()
    }
    return tuple(n for n, one in owners.items() if isinstance(one, BATCH_NORMS) and one.training)


def _detect_traits_over_batches(dry_run: DryRun, batch_size: int) -> ModelTraits:
    """Detect which buffers a model changes, and whether it or its loss draws random numbers.

    The examples of `dry_run` are run in batches, and behavior that occurs in any batch counts.

    Raises:
        ValueError: The model or the loss fails, is not reproducible, or gives no gradient.
    """
    batch_traits = list[ModelTraits]()
    for one in dry_run.split(batch_size):
        # A loss of pairs may be constant on a small batch, so only all examples can refuse it.
        with suppress(DetachedLoss):
            batch_traits.append(_detect_traits_on_one_batch(one))
    if not batch_traits:
        try:
            return _detect_traits_on_one_batch(dry_run)
        except DetachedLoss as error:
            raise ValueError(str(error)) from None
    return ModelTraits(
        changed=tuple(dict.fromkeys(name for one in batch_traits for name in one.changed)),
        random=Randomness(
            in_train=any(one.random.in_train for one in batch_traits),
            in_eval=any(one.random.in_eval for one in batch_traits),
        ),
        unkeyed=next((one.unkeyed for one in batch_traits if one.unkeyed), ""),
    )


def _detect_traits_on_one_batch(dry_run: DryRun) -> ModelTraits:
    """Run all examples of `dry_run` as one batch, to detect changing buffers and randomness."""
    return inspect_model(dry_run.model, dry_run.loss, dry_run.inputs, dry_run.targets, dry_run.task)


def _check_smallest_batch(dry_run: DryRun, client_id: int) -> None:
    """Raise ValueError if the model or the loss fails on `dry_run`, the run's smallest batch."""
    try:
        replace(dry_run, model=copy_model_sharing_frozen(dry_run.model)).run_model_and_loss()
    except ValueError as error:
        advice = (
            "; give every client more examples, or use a model and a loss that accept such small"
            " batches"
        )
        advice = "" if "; " in str(error) else advice
        raise ValueError(
            f"client {client_id} has batches of {len(dry_run.inputs)}: {error}{advice}"
        ) from error


def check_buffers_not_complex(changed_buffers: tuple[str, ...], model: nn.Module) -> None:
    """Raise ValueError if one of the buffers that `forward` changes is complex."""
    for name in changed_buffers:
        if model.get_buffer(name).is_complex():
            raise ValueError(
                f"forward changes the buffer {name}, which is complex, but buffers that change"
                " must be real; keep it as [..., 2] and use torch.view_as_complex, or set"
                " buffers='frozen'"
            )


def inspect_context_loss(
    objective: Objective,
    x: Tensor,
    local_parts: LocalParts,
    dry_run: DryRun,
    sizes: DryRunBatchSizes,
) -> Objective:
    """Test a loss that takes a `LossContext`; return the objective with that loss's randomness.

    `x` holds the initial shared parameters, [P].

    Raises:
        ValueError: The loss fails, or is not reproducible.
    """
    assert objective.in_context is not None
    client_context = objective.known_in_trials(x, x, local_parts)
    with record_layers(objective.model) as layers:
        parameters = objective.layout.trained(x, local_parts.personal)
        loss = bind_trial_context(objective.in_context, client_context, layers, parameters)
        traits = run_check_or_skip_on_oom(
            "of the loss with its context; clients train eagerly, one at a time",
            partial(_detect_traits_over_batches, replace(dry_run, loss=loss)),
            sizes.gradient,
            sizes.least,
            fallback=_UNKNOWN_TRAITS,
        )
    random = Randomness(
        in_train=objective.random.in_train or traits.random.in_train,
        in_eval=objective.random.in_eval,
    )
    unkeyed = objective.unkeyed or traits.unkeyed
    return replace(objective, random=random, unkeyed=unkeyed)


@torch.no_grad()
def ensure_stateless_evaluation(
    objective: Objective, x: Tensor, local_parts: LocalParts, inputs: Tensor
) -> Objective:
    """Return an objective whose outputs in eval mode do not depend on earlier calls.

    A copy of the model is called on `inputs` [B, ...], first with the initial values `x` [P] and
    `local_parts`, then with perturbed values. Unless the second output equals that of a fresh copy
    bit for bit, the result copies the model for each evaluation, which costs only time. The
    objective's eval-mode model must not have been called yet.
    """
    if has_only_builtin_layers(objective.evaluated):
        return objective
    key = torch.tensor(TRIAL_SEED, device=x.device) if objective.random.in_eval else ()
    x, local_parts = tree_map(torch.clone, (x, local_parts))
    used = replace(objective, evaluated=copy_model_sharing_parameters(objective.evaluated))
    generator = torch.Generator().manual_seed(TRIAL_SEED)
    # The changed parameters may be invalid for the model.
    with suppress(Exception):
        used.output(x, local_parts, inputs, key)
        for vector in leaves((x, local_parts)):
            # `data` keeps the address and the version, by which a cache may identify a tensor.
            noise = draw_probe_noise(vector, generator, is_uniform=True).abs_()
            vector.data.add_(noise, alpha=_PERTURBATION)
        again = used.output(x, local_parts, inputs, key)
        fresh = replace(objective, caches_in_eval=True).output(x, local_parts, inputs, key)
        if torch.equal(again, fresh):
            return objective
    return replace(objective, caches_in_eval=True)


def check_evaluation_examples(objective: Objective, x: Tensor, y: Tensor, set_name: str) -> None:
    """Raise ValueError if the model or the loss does not accept an evaluation dataset.

    All targets `y` are validated, and the loss is computed on the first few inputs of `x`.
    `set_name`, such as "test", identifies the dataset in messages.
    """

    def try_loss(count: int) -> None:
        loss = objective.loss
        model = copy_model_sharing_frozen(objective.evaluated)
        first = trim_trailing_padding(objective.trimming, objective.normalise(x[:count]), y[:count])
        dry_run = DryRun(model, loss, *first)
        try:
            with torch.no_grad():
                # Use a copy: balanced class weights must stay those of the training examples.
                fitted = deepcopy(loss) if isinstance(loss, Criterion) else loss
                check_all_targets(fitted, dry_run, y)
            dry_run.run_model_and_loss(needs_gradients=False)
        except ValueError as error:
            raise_if_out_of_memory(error)
            raise ValueError(f"{set_name}: {error}") from error.__cause__

    count = choose_num_dry_run_examples(objective.accumulate, objective.evaluated)
    run_check_or_skip_on_oom(f"of the set {set_name}", try_loss, count, least=2)
