"""Find what a model changes in training, and whether the examples of a batch affect each other."""

from dataclasses import dataclass

from torch import Tensor, nn

from fedlocal.data.clients.batch_sizes import BatchSize
from fedlocal.objective.checks.alignment import find_parameters_to_align
from fedlocal.objective.checks.batch_checks import (
    check_buffers_not_complex,
    detect_training_side_effects,
)
from fedlocal.objective.checks.dry_run import DryRun, copy_model_sharing_frozen
from fedlocal.objective.checks.layer_keywords import warn_of_misleading_layer_keywords
from fedlocal.objective.checks.model_traits import ModelTraits, check_frozen_unchanged
from fedlocal.objective.checks.rowwise_check import (
    ROWWISE_SUBJECT,
    can_evaluate_in_batches,
    is_output_batch_independent,
)
from fedlocal.objective.checks.trial_examples import iterate_probe_batches
from fedlocal.objective.checks.trial_memory import run_check_or_skip_on_oom
from fedlocal.objective.network.evaluation_state import has_only_builtin_layers
from fedlocal.objective.network.writes import Writes
from fedlocal.objective.stages.loss_choice import ChosenLoss
from fedlocal.objective.stages.placement import PlacedModel


@dataclass(frozen=True)
class ModelBehavior:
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


def inspect_behavior(
    placed: PlacedModel, chosen: ChosenLoss, batch_size: BatchSize, evaluation_size: int
) -> ModelBehavior:
    """Run the model on batches of the sizes of training and evaluation, and return its behavior.

    Raises:
        ValueError: The model changes something that a run cannot keep.
    """
    model = placed.model
    task = placed.task
    clients = chosen.examples.clients
    read = chosen.examples.read
    traits, writes, eval_modules = detect_training_side_effects(
        model,
        chosen.criterion,
        clients,
        batch_size,
        read,
        placed.options.buffers,
        task,
        placed.sizes,
    )
    # A write may have happened in the first trial, and have had no effect in the later ones.
    check_frozen_unchanged(model, placed.frozen_checksums)
    check_buffers_not_complex(traits.changed, model)
    placed.run_check(
        "of frozen and personal layers",
        lambda size: warn_of_misleading_layer_keywords(chosen.dry_run.split(size), placed.options),
    )
    aligned = _list_parameters_to_align(placed, chosen.dry_run, writes)
    if task is not None:
        return ModelBehavior(
            traits, writes, eval_modules, aligned, task.is_rowwise, task.is_rowwise
        )
    probes = iterate_probe_batches(clients, read, model, evaluation_size)
    verdicts = [_probe_batch_independence(model, probe, traits.random.in_eval) for probe in probes]
    is_rowwise, is_separable = map(all, zip(*verdicts, strict=True))
    return ModelBehavior(traits, writes, eval_modules, aligned, is_rowwise, is_separable)


def _list_parameters_to_align(
    placed: PlacedModel, dry_run: DryRun, writes: Writes
) -> tuple[str, ...]:
    """Return the parameters that the device's kernels need as copies in aligned memory."""
    if placed.like.is_cpu or (placed.task is None and has_only_builtin_layers(placed.model)):
        return ()
    aligned = placed.run_check(
        "of memory alignment", lambda size: find_parameters_to_align(dry_run.select(slice(size)))
    )
    # A write to a copy would be lost.
    return tuple(sorted({*(aligned or ())} - {*writes.parameters}))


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
