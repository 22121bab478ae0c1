"""Build a run's objective from a user's model and loss, and check both in a dry run."""

from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.data.clients.batches import BatchSize
from fedlocal.data.clients.clients import Clients
from fedlocal.objective.augment import NoAugment, detect_per_pixel_targets
from fedlocal.objective.checks.batch_checks import (
    check_buffers_not_complex,
    check_evaluation_examples,
    detect_training_side_effects,
    ensure_stateless_evaluation,
    inspect_context_loss,
    list_running_statistic_names,
)
from fedlocal.objective.checks.dry_run import (
    make_equal_size_batch_slices,
    retry_with_smaller_batches,
    run_check_or_skip_on_oom,
)
from fedlocal.objective.checks.gradient_check import (
    ACCUMULATION_CHECK,
    check_gradient_accumulation,
    check_gradient_matches_backward,
)
from fedlocal.objective.checks.layer_keywords import warn_of_misleading_layer_keywords
from fedlocal.objective.checks.model_traits import ModelTraits, check_frozen_unchanged
from fedlocal.objective.checks.rowwise_check import (
    PROBE_BATCH_SIZES,
    ROWWISE_SUBJECT,
    can_evaluate_in_batches,
    is_output_batch_independent,
)
from fedlocal.objective.checks.set_sample import (
    iterate_probe_batches,
    select_diverse_batch,
    select_evenly_spaced_examples,
    trim_trailing_padding,
)
from fedlocal.objective.checks.write_trial import find_parameters_to_align
from fedlocal.objective.class_means import add_class_means
from fedlocal.objective.criteria import place_loss
from fedlocal.objective.gradients import LocalParts
from fedlocal.objective.layout import Layout
from fedlocal.objective.loss_context import takes_context
from fedlocal.objective.network.forward import Task
from fedlocal.objective.network.model import (
    copy_model_sharing_frozen,
    copy_sharing_tensors,
    has_only_builtin_layers,
    set_train_mode,
    split_shared_and_personal,
)
from fedlocal.objective.network.writes import (
    Writes,
    exclude_torchmetrics_paths,
    refuse_stateful_attribute,
    restore_attributes_on_exit,
)
from fedlocal.objective.objective import Loss, ModelOptions, Objective, StepOptions
from fedlocal.objective.placement import (
    ChosenLoss,
    Examples,
    PlacedModel,
    add_safe_trimming,
    choose_loss,
    flatten_model,
    place_examples,
    place_model,
)
from fedlocal.slots.adapters import Adapters
from fedlocal.slots.mixing import ClassMeans
from fedlocal.vectors.trees import BufferSpec


class BuiltObjective(NamedTuple):
    """The objective of a run, and the model's initial values.

    Attributes:
        objective: Model, loss and training examples.
        shared: Initial shared parameters, [P].
        own: Initial personal parameters, and the buffers that `forward` changes.
    """

    objective: Objective
    shared: Tensor
    own: LocalParts


def build_objective(
    model: nn.Module,
    loss: Loss | None,
    clients: Clients,
    batch_size: BatchSize,
    options: ModelOptions,
    steps: StepOptions,
    device: torch.device,
    dtype: torch.dtype | str | None,
    exchanged: ClassMeans | None = None,
    adapters: Adapters | None = None,
    copies_frozen: bool = False,
    task: Task | None = None,
    evaluation_size: int = max(PROBE_BATCH_SIZES),
) -> BuiltObjective:
    """Turn a user's model and loss into a function of flat parameter vectors, and validate both.

    The model is copied to the device and tested on a few examples.

    Args:
        model: The user's model.
        loss: The loss; None chooses cross-entropy or squared error from the targets.
        clients: The training examples and their assignment to clients.
        batch_size: The batch size of local steps.
        options: The frozen and personal parameters, the treatment of buffers, and the L2 penalty.
        steps: Augmentation, precision, gradient clipping and accumulation of local steps.
        device: The device of the run.
        dtype: The dtype of the parameters; None keeps the model's.
        exchanged: Given if clients exchange class prototypes instead of parameters. All of the
            model's parameters are then personal.
        adapters: The strategy's handling of LoRA adapters, or None.
        copies_frozen: Whether to copy frozen parameters instead of sharing their memory with
            `model`, because the caller may change that model later.
        task: Calls the model on a batch of any structure; None calls `model(inputs)`. With a task,
            the caller has already fitted the loss to the targets.
        evaluation_size: The batch size of evaluations.

    Returns:
        The objective, with the model's initial parameters and buffers as flat vectors.

    Raises:
        ValueError: The model, the loss or the options are not supported; the message says why.
    """
    largest_batch = int(clients.widths(batch_size).max())
    placed = place_model(
        model, loss, largest_batch, options, steps, device, dtype, adapters, copies_frozen, task
    )
    examples = place_examples(clients, placed.like)
    loss = None if loss is None else place_loss(loss, placed.like)
    if task is not None and task.output is None:
        untried = _assemble_untried_objective(placed, examples, loss, steps)
        return BuiltObjective(untried, *flatten_model(placed.model, untried.layout, placed.like))

    if exchanged is None and steps.augment == NoAugment():
        examples = add_safe_trimming(placed, examples, loss)
    steps.augment.check(examples.read(np.arange(1))[0])
    chosen = choose_loss(placed, examples, loss)
    behavior = _inspect_behavior(placed, chosen, batch_size, evaluation_size)
    objective = _assemble_objective(placed, chosen, behavior, steps, exchanged)
    objective.check(placed.like.dtype)
    if objective.layout.shared.held and objective.l2 and objective.clip_norm is not None:
        raise ValueError(
            f"l2={objective.l2:g} would include this method's base layers in the gradient that"
            " clip_norm clips; give the strategy a weight_decay instead"
        )
    initial, local_parts = flatten_model(placed.model, objective.layout, placed.like)
    objective = _verify_objective(objective, initial, local_parts, placed, chosen, steps.accumulate)
    return BuiltObjective(objective, initial, local_parts)


def check_test_set(start: BuiltObjective, x: Tensor, y: Tensor, name: str = "test") -> None:
    """Check all test targets against the model's output, and try the loss on the first examples.

    Args:
        start: The run's objective and initial values.
        x: Test inputs, in the format of the training inputs, [n, ...].
        y: Test targets, [n, ...].
        name: Name of the set in messages.

    Raises:
        ValueError: The model or the loss does not accept the test examples.
    """
    check_evaluation_examples(start.objective, x, y, name)


@dataclass(frozen=True)
class _ModelBehavior:
    """The results of a model's dry runs.

    Attributes:
        traits: Its random draws, and the buffers that it changes.
        writes: Its writes to parameters and attributes.
        eval_modules: The modules that stay in eval mode during training.
        aligned: The parameters that must be copied to aligned memory before each call.
        is_rowwise: Whether each output is a deterministic function of its own example.
        is_separable: Whether evaluations may run batch by batch.
    """

    traits: ModelTraits
    writes: Writes
    eval_modules: tuple[str, ...]
    aligned: tuple[str, ...]
    is_rowwise: bool
    is_separable: bool


def _inspect_behavior(
    placed: PlacedModel, chosen: ChosenLoss, batch_size: BatchSize, evaluation_size: int
) -> _ModelBehavior:
    """Run the model on batches of the sizes of training and evaluation, and return its behavior.

    Raises:
        ValueError: The model changes something that a run cannot keep.
    """
    model = placed.model
    task = placed.task
    clients = chosen.examples.clients
    read = chosen.examples.read
    sizes = placed.sizes
    traits, writes, eval_modules = detect_training_side_effects(
        model, chosen.criterion, clients, batch_size, read, placed.options.buffers, task, sizes
    )
    # A write may have happened in the first trial, and have had no effect in the later ones.
    check_frozen_unchanged(model, placed.frozen_checksums)
    check_buffers_not_complex(traits.changed, model)
    placed.run_check(
        "of frozen and personal layers",
        lambda size: warn_of_misleading_layer_keywords(chosen.dry_run.split(size), placed.options),
    )
    aligned = ()
    if not placed.like.is_cpu and (task is not None or not has_only_builtin_layers(model)):
        unaligned = placed.run_check(
            "of memory alignment",
            lambda size: find_parameters_to_align(chosen.dry_run.select(slice(size))),
        )
        # A write to a copy would be lost.
        aligned = tuple(sorted({*(unaligned or ())} - {*writes.parameters}))
    if task is not None:
        return _ModelBehavior(
            traits, writes, eval_modules, aligned, task.is_rowwise, task.is_rowwise
        )
    probes = iterate_probe_batches(clients, read, model, evaluation_size)
    verdicts = [_probe_batch_independence(model, probe, traits.random.in_eval) for probe in probes]
    is_rowwise, is_separable = map(all, zip(*verdicts, strict=True))
    return _ModelBehavior(traits, writes, eval_modules, aligned, is_rowwise, is_separable)


def _probe_batch_independence(
    model: nn.Module, inputs: Tensor, is_random: bool
) -> tuple[bool, bool]:
    """Test on `inputs` whether a model's eval-mode outputs depend on the rest of their batch.

    `is_random` says whether the model draws random numbers in eval mode.

    Returns:
        Whether each output is a deterministic function of its own example, and whether evaluations
        may run batch by batch. The second is weaker: it allows randomness and a final `squeeze()`.
    """

    def copy_model() -> nn.Module:
        return copy_model_sharing_frozen(model).eval()

    def probe(size: int) -> tuple[bool, bool]:
        if not is_random and is_output_batch_independent(copy_model(), inputs[:size]):
            return True, True
        return False, can_evaluate_in_batches(copy_model(), inputs[:size])

    return run_check_or_skip_on_oom(
        ROWWISE_SUBJECT, probe, len(inputs), least=2, fallback=(not is_random, True)
    )


def _assemble_objective(
    placed: PlacedModel,
    chosen: ChosenLoss,
    behavior: _ModelBehavior,
    steps: StepOptions,
    exchanged: ClassMeans | None,
) -> Objective:
    """Return the objective without gradient accumulation, which is verified against it."""
    model = placed.model
    examples = chosen.examples
    traits = behavior.traits
    shared, personal = placed.shared, placed.personal
    in_context = chosen.loss if takes_context(chosen.loss) else None
    if exchanged is not None:
        add_means = partial(add_class_means, model, chosen.loss, exchanged)
        in_context = retry_with_smaller_batches(
            lambda size: add_means(*examples.read(chosen.sample[:size])),
            len(chosen.sample),
            placed.sizes.least,
        )
        shared, personal = split_shared_and_personal(model, shared.names + personal.names)
    can_trim = behavior.is_rowwise and not traits.changed and not traits.unkeyed
    return Objective(
        model=set_train_mode(model, behavior.eval_modules),
        evaluated=copy_sharing_tensors(model).eval(),
        loss=chosen.criterion,
        x=examples.x,
        y=examples.y,
        layout=Layout(shared, personal, BufferSpec.from_names(traits.changed, model)),
        l2=placed.options.l2,
        scale=examples.scale,
        augment=steps.augment,
        precision=steps.precision,
        clip_norm=steps.clip_norm,
        random=traits.random,
        unkeyed=traits.unkeyed,
        rowwise=behavior.is_rowwise,
        in_context=in_context,
        trimming=examples.trimming if can_trim else None,
        dense=detect_per_pixel_targets(
            steps.augment, examples.x.shape[1:], examples.y, in_context or chosen.loss
        ),
        task=placed.task,
        separable=behavior.is_separable,
        writes=behavior.writes,
        aligned=behavior.aligned,
    )


def _assemble_untried_objective(
    placed: PlacedModel, examples: Examples, loss: Any, steps: StepOptions
) -> Objective:
    """Return the objective of a model that cannot be called, as on a server without examples."""
    model = placed.model
    # The sites confirm these buffers.
    changed = () if placed.options.buffers == "frozen" else list_running_statistic_names(model)
    objective = Objective(
        model=model,
        evaluated=copy_sharing_tensors(model).eval(),
        loss=loss,
        x=examples.x,
        y=examples.y,
        layout=Layout(placed.shared, placed.personal, BufferSpec.from_names(changed, model)),
        l2=placed.options.l2,
        augment=steps.augment,
        precision=steps.precision,
        clip_norm=steps.clip_norm,
        accumulate=steps.accumulate,
        task=placed.task,
    )
    return objective.with_loss(loss)


def _verify_objective(
    objective: Objective,
    initial: Tensor,
    local_parts: LocalParts,
    placed: PlacedModel,
    chosen: ChosenLoss,
    accumulate: int,
) -> Objective:
    """Try an objective at the model's initial values, and return it as the run must use it.

    The result accumulates gradients over `accumulate` parts of a batch, and evaluates on copies of
    the model if evaluations would otherwise leave state in it.

    Raises:
        ValueError: A gradient differs from that of a plain `backward()`.
    """
    rows = torch.from_numpy(chosen.sample).to(objective.x.device)
    inputs, _ = trim_trailing_padding(objective.trimming, objective.x[rows], objective.y[rows])
    if placed.task is None:
        objective = ensure_stateless_evaluation(objective, initial, local_parts, inputs)

    def check_gradients(batch_size: int) -> None:
        covered = rows[: placed.sizes.covered]
        for batch in make_equal_size_batch_slices(len(covered), batch_size):
            check_gradient_matches_backward(objective, initial, local_parts, covered[batch])

    def check_accumulation(batch_size: int) -> None:
        # Examples of different clients may have no common collation.
        select = select_evenly_spaced_examples if objective.task is None else select_diverse_batch
        selected = torch.from_numpy(select(chosen.examples.clients, batch_size))
        check_gradient_accumulation(objective, initial, local_parts, selected.to(initial.device))

    with restore_attributes_on_exit(placed.model) if objective.writes.attributes else nullcontext():
        placed.run_check("that all parameters get their gradients", check_gradients)
    if state := exclude_torchmetrics_paths(placed.model, objective.writes.attributes):
        refuse_stateful_attribute(state[0])
    if accumulate > 1:
        objective = replace(objective, accumulate=accumulate)
        run_check_or_skip_on_oom(
            ACCUMULATION_CHECK, check_accumulation, len(chosen.sample), least=2
        )
    if objective.in_context is None:
        return objective
    return inspect_context_loss(objective, initial, local_parts, chosen.dry_run, placed.sizes)
