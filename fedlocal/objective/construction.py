"""Build a run's objective from a user's model and loss, and check both in a dry run."""

from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from numbers import Real
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.data.arrays import match_device_and_float_dtype
from fedlocal.data.clients import Clients
from fedlocal.data.clients.batch_sizes import BatchSize
from fedlocal.data.lazy.inputs import StreamedInputs
from fedlocal.data.memory_check import suggest_streaming_on_oom
from fedlocal.objective.augment import NoAugment
from fedlocal.objective.checks.accumulation_check import check_gradient_accumulation
from fedlocal.objective.checks.alignment import find_parameters_to_align, set_parameters_to_align
from fedlocal.objective.checks.batch_checks import (
    check_buffers_not_complex,
    check_evaluation_examples,
    detect_training_side_effects,
    inspect_context_loss,
    list_running_statistic_names,
)
from fedlocal.objective.checks.default_loss import choose_cross_entropy, choose_default_loss
from fedlocal.objective.checks.dry_run import DryRun, copy_model_sharing_frozen
from fedlocal.objective.checks.gradient_check import check_gradient_matches_backward
from fedlocal.objective.checks.layer_keywords import warn_of_misleading_layer_keywords
from fedlocal.objective.checks.micro_batch_check import ACCUMULATION_CHECK
from fedlocal.objective.checks.model_traits import check_frozen_unchanged
from fedlocal.objective.checks.rowwise_check import (
    PROBE_BATCH_SIZES,
    ROWWISE_SUBJECT,
    can_evaluate_in_batches,
    is_output_batch_independent,
    set_batched_evaluation_flag,
)
from fedlocal.objective.checks.target_checks import check_all_targets
from fedlocal.objective.checks.trial_examples import (
    choose_dry_run_batch_sizes,
    iterate_probe_batches,
    select_diverse_batch,
    select_evenly_spaced_examples,
    select_first_examples,
    trim_trailing_padding,
)
from fedlocal.objective.checks.trial_memory import (
    make_equal_size_batch_slices,
    retry_with_smaller_batches,
    run_check_or_skip_on_oom,
)
from fedlocal.objective.checks.trimming_check import find_safe_padding_trimming
from fedlocal.objective.class_means import add_class_means
from fedlocal.objective.context_argument import (
    drop_context_argument,
    takes_context,
    warn_of_unannotated_context,
)
from fedlocal.objective.criteria import place_loss
from fedlocal.objective.dense_targets import detect_per_pixel_targets
from fedlocal.objective.gradients import LocalParts
from fedlocal.objective.layout import Layout
from fedlocal.objective.losses import cross_entropy, squared_error
from fedlocal.objective.network.attributes import (
    exclude_torchmetrics_paths,
    restore_attributes_on_exit,
)
from fedlocal.objective.network.evaluation_state import (
    ensure_stateless_evaluation,
    has_only_builtin_layers,
)
from fedlocal.objective.network.forward import Task
from fedlocal.objective.network.frozen import compute_frozen_checksums
from fedlocal.objective.network.model import (
    check_parameter_dtype,
    copy_sharing_tensors,
    set_train_mode,
    split_shared_and_personal,
)
from fedlocal.objective.network.writes import attach_mutation_record, warn_of_stateful_attribute
from fedlocal.objective.objective import Loss, Objective
from fedlocal.objective.options import ModelOptions, StepOptions
from fedlocal.objective.training_copy import copy_model_for_training, flatten_model
from fedlocal.slots.adapters import Adapters
from fedlocal.slots.mixing import ClassMeans
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.run_warnings import get_logger, warn
from fedlocal.vectors.trees import BufferSpec

log = get_logger(__name__)

# From this parameter count on, a run warns that its dry runs on a CPU are slow.
_SLOW_TO_CHECK = 200_000_000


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
    # Copy the model and the examples to the device.
    model, adapted = copy_model_for_training(
        model, options, device=device, dtype=dtype, adapters=adapters, copies_frozen=copies_frozen
    )
    batch = int(clients.widths(batch_size).max())
    checksums = compute_frozen_checksums(model)
    sizes = choose_dry_run_batch_sizes(model, loss, batch, steps.accumulate, task is not None)
    check = partial(run_check_or_skip_on_oom, size=sizes.gradient, least=sizes.least)
    shared, personal = split_shared_and_personal(model, options.personal)
    shared = replace(shared, adapters=adapted)
    named = dict(model.named_parameters())
    like = named[shared.names[0]]
    check_parameter_dtype(like.dtype)
    if like.is_cpu and (total := sum(map(Tensor.numel, named.values()))) >= _SLOW_TO_CHECK:
        log.warning("checking a model of %s parameters, which may take minutes", f"{total:,}")
    with suggest_streaming_on_oom(clients.x.nbytes + clients.y.nbytes):
        x = match_device_and_float_dtype(clients.x, like, "x")
        y = match_device_and_float_dtype(clients.y, like, "y")
    scale = None if clients.pixels is None else clients.pixels.scale(like)
    run_loss: Any = None if loss is None else place_loss(loss, like)
    if task is not None and task.output is None:
        # Without a trial, as on a server without examples, the sites confirm these buffers.
        changed = () if options.buffers == "frozen" else list_running_statistic_names(model)
        layout = Layout(shared, personal, BufferSpec.from_names(changed, model))
        untried = Objective(
            model,
            copy_sharing_tensors(model).eval(),
            run_loss,
            x,
            y,
            layout,
            l2=options.l2 or _read_l2_attribute(model),
            augment=steps.augment,
            precision=steps.precision,
            clip_norm=steps.clip_norm,
            accumulate=steps.accumulate,
            task=task,
        )
        return BuiltObjective(untried.with_loss(run_loss), *flatten_model(model, layout, like))

    # Choose the loss, and check the targets.
    is_plain = exchanged is None and steps.augment == NoAugment()
    is_plain = is_plain and task is None and not isinstance(x, StreamedInputs)
    trimming = find_safe_padding_trimming(model, run_loss, x, y) if is_plain else None

    def examples(rows: IntArray) -> tuple[Tensor, Tensor]:
        ids = torch.from_numpy(rows).to(x.device)
        return trim_trailing_padding(
            trimming, x[ids] if scale is None else scale.normalize(x[ids]), y[ids]
        )

    steps.augment.check(examples(np.arange(1))[0])
    sample = np.arange(min(len(x), sizes.forward))
    output = None
    if task is not None:
        sample = select_first_examples(clients, int(clients.sizes.argmax()), sizes.forward)
    else:
        compute = partial(_compute_sample_output, DryRun(model, cross_entropy, *examples(sample)))
        output = retry_with_smaller_batches(compute, len(sample), sizes.least)
        if run_loss is None or (run_loss is cross_entropy and y.dim() > 2):
            run_loss = (
                choose_default_loss(output, y)
                if run_loss is None
                else choose_cross_entropy(output, y)
            )
            y = y[:, None] if run_loss is squared_error and y.dim() == 1 else y
    criterion: Loss = drop_context_argument(run_loss)
    warn_of_unannotated_context(run_loss)
    trial = DryRun(model, criterion, *examples(sample), task)
    if output is not None:
        with torch.no_grad():
            check_all_targets(criterion, trial, y, output)
    del output

    # Find what the model changes in training, and whether examples affect each other.
    trial = trial.select(slice(sizes.covered))
    traits, writes, eval_modules = detect_training_side_effects(
        model, criterion, clients, batch_size, examples, options.buffers, task, sizes
    )
    # A write may have happened in the first trial, and have had no effect in the later ones.
    check_frozen_unchanged(model, checksums)
    check_buffers_not_complex(traits.changed, model)
    check(
        "of frozen and personal layers",
        lambda size: warn_of_misleading_layer_keywords(trial.split(size), options),
    )
    if not like.is_cpu and (task is not None or not has_only_builtin_layers(model)):
        aligned = check(
            "of memory alignment", lambda size: find_parameters_to_align(trial.select(slice(size)))
        )
        # A write to a copy would be lost.
        set_parameters_to_align(model, {*(aligned or ())} - {*writes.parameters})
    rowwise = separable = task is not None and task.is_rowwise
    if task is None:
        probes = iterate_probe_batches(clients, examples, model, evaluation_size)
        verdicts = [
            _probe_batch_independence(model, probe, traits.random.in_eval) for probe in probes
        ]
        rowwise, separable = map(all, zip(*verdicts, strict=True))

    # Assemble the objective.
    in_context = run_loss if takes_context(run_loss) else None
    if exchanged is not None:
        add_means = partial(add_class_means, model, run_loss, exchanged)
        in_context = retry_with_smaller_batches(
            lambda size: add_means(*examples(sample[:size])), len(sample), sizes.least
        )
        shared, personal = split_shared_and_personal(model, shared.names + personal.names)
    layout = Layout(shared, personal, BufferSpec.from_names(traits.changed, model))
    objective = Objective(
        model=set_train_mode(model, eval_modules),
        evaluated=copy_sharing_tensors(model).eval(),
        loss=criterion,
        x=x,
        y=y,
        layout=layout,
        l2=options.l2 or _read_l2_attribute(model),
        scale=scale,
        augment=steps.augment,
        precision=steps.precision,
        clip_norm=steps.clip_norm,
        random=traits.random,
        unkeyed=traits.unkeyed,
        rowwise=rowwise,
        in_context=in_context,
        trimming=trimming if rowwise and not traits.changed and not traits.unkeyed else None,
        dense=detect_per_pixel_targets(steps.augment, x.shape[1:], y, in_context or run_loss),
        task=task,
    )
    attach_mutation_record(model, writes)
    set_batched_evaluation_flag(model, separable)

    # Check its settings, its evaluation and its gradients.
    objective.check(like.dtype)
    if shared.held and objective.l2 and steps.clip_norm is not None:
        raise ValueError(
            f"l2={objective.l2:g} would include this method's base layers in the gradient that"
            " clip_norm clips; give the strategy a weight_decay instead"
        )
    initial, local_parts = flatten_model(model, layout, like)
    rows = torch.from_numpy(sample).to(x.device)
    inputs, _ = trim_trailing_padding(objective.trimming, x[rows], y[rows])
    if task is None:
        objective = ensure_stateless_evaluation(objective, initial, local_parts, inputs)
    built = BuiltObjective(objective, initial, local_parts)
    with restore_attributes_on_exit(model) if writes.attributes else nullcontext():
        check(
            "that all parameters get their gradients",
            partial(_check_gradients, built, rows[: sizes.covered]),
        )
    if state := exclude_torchmetrics_paths(model, writes.attributes):
        warn_of_stateful_attribute(state[0])
    if steps.accumulate > 1:
        built = built._replace(objective=replace(objective, accumulate=steps.accumulate))
        run_check_or_skip_on_oom(
            ACCUMULATION_CHECK,
            partial(_check_accumulated_gradient, built, clients),
            len(sample),
            least=2,
        )
    if objective.in_context is None:
        return built
    return built._replace(objective=inspect_context_loss(*built, trial, sizes))


def _compute_sample_output(dry_run: DryRun, size: int) -> Tensor:
    """Compute the eval-mode output of a copy of the model on the first `size` examples."""
    model = copy_model_sharing_frozen(dry_run.model).eval()
    with torch.no_grad():
        return replace(dry_run, model=model).select(slice(size)).compute_output()


def _probe_batch_independence(
    model: nn.Module, inputs: Tensor, is_random: bool
) -> tuple[bool, bool]:
    """Test on `inputs` whether a model's eval-mode outputs depend on the rest of their batch.

    `is_random` says whether the model draws random numbers in eval mode.

    Returns:
        Whether each output is a deterministic function of its own example, and whether evaluations
        may run batch by batch. The second is weaker: it allows randomness and a final `squeeze()`.
    """

    def probe(size: int) -> tuple[bool, bool]:
        rowwise = not is_random and is_output_batch_independent(
            copy_model_sharing_frozen(model).eval(), inputs[:size]
        )
        return rowwise, rowwise or can_evaluate_in_batches(
            copy_model_sharing_frozen(model).eval(), inputs[:size]
        )

    return run_check_or_skip_on_oom(
        ROWWISE_SUBJECT, probe, len(inputs), least=2, fallback=(not is_random, True)
    )


def _check_gradients(built: BuiltObjective, rows: Tensor, batch_size: int) -> None:
    """Raise ValueError if the objective's gradient differs from that of a plain `backward()`.

    They are compared on the training examples with the indices `rows`, batch by batch.
    """
    for batch in make_equal_size_batch_slices(len(rows), batch_size):
        check_gradient_matches_backward(*built, rows[batch])


def _check_accumulated_gradient(built: BuiltObjective, clients: Clients, batch_size: int) -> None:
    """Raise ValueError if gradient accumulation changes the gradient of a sample training batch."""
    # Examples of different clients may have no common collation.
    select = select_evenly_spaced_examples if built.objective.task is None else select_diverse_batch
    rows = torch.from_numpy(select(clients, batch_size))
    check_gradient_accumulation(*built, rows.to(built.shared.device))


def _read_l2_attribute(model: nn.Module) -> float:
    """Return the L2 penalty coefficient from a model's deprecated attribute `l2`, or 0.

    Only a finite, positive number counts, and it gives a `FutureWarning`.
    """
    value = getattr(model, "l2", None)
    number = float(value) if isinstance(value, Real) and not isinstance(value, bool) else 0.0
    if not 0 < number < float("inf"):
        return 0.0
    warn(
        f"the model's attribute l2={value} adds l2 / 2 |parameters|^2 to the objective; use"
        f" simulate(l2={value}) instead, or model.l2={value} on the command line, and rename the"
        " attribute if it means something else",
        FutureWarning,
        stacklevel=5,
    )
    return number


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
