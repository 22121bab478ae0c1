"""Build a run's objective from a user's model and loss, and check both in a dry run."""

from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.data.clients import Clients
from fedlocal.data.clients.batch_sizes import BatchSize
from fedlocal.objective.augment import NoAugment
from fedlocal.objective.checks.batch_checks import check_evaluation_examples
from fedlocal.objective.checks.rowwise_check import PROBE_BATCH_SIZES
from fedlocal.objective.criteria import place_loss
from fedlocal.objective.gradients import LocalParts
from fedlocal.objective.network.forward import Task
from fedlocal.objective.objective import Loss, Objective
from fedlocal.objective.options import ModelOptions, StepOptions
from fedlocal.objective.stages.assembly import assemble_objective, assemble_untried_objective
from fedlocal.objective.stages.inspection import inspect_behavior
from fedlocal.objective.stages.loss_choice import add_safe_trimming, choose_loss
from fedlocal.objective.stages.placement import place_examples, place_model
from fedlocal.objective.stages.verification import check_settings, verify_objective
from fedlocal.objective.training_copy import flatten_model
from fedlocal.slots.adapters import Adapters
from fedlocal.slots.mixing import ClassMeans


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
        untried = assemble_untried_objective(placed, examples, loss, steps)
        return BuiltObjective(untried, *flatten_model(placed.model, untried.layout, placed.like))

    if exchanged is None and steps.augment == NoAugment():
        examples = add_safe_trimming(placed, examples, loss)
    steps.augment.check(examples.read(np.arange(1))[0])
    chosen = choose_loss(placed, examples, loss)
    behavior = inspect_behavior(placed, chosen, batch_size, evaluation_size)
    objective = assemble_objective(placed, chosen, behavior, steps, exchanged)
    check_settings(objective, placed)
    initial, local_parts = flatten_model(placed.model, objective.layout, placed.like)
    objective = verify_objective(objective, initial, local_parts, placed, chosen, steps.accumulate)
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
