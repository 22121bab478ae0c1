"""Choose the loss from the model's output, and check all targets against it."""

from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedlocal.data.lazy.inputs import StreamedInputs
from fedlocal.objective.checks.default_loss import choose_cross_entropy, choose_default_loss
from fedlocal.objective.checks.dry_run import DryRun, copy_model_sharing_frozen
from fedlocal.objective.checks.target_checks import check_all_targets
from fedlocal.objective.checks.trial_examples import select_first_examples
from fedlocal.objective.checks.trial_memory import retry_with_smaller_batches
from fedlocal.objective.checks.trimming_check import find_safe_padding_trimming
from fedlocal.objective.context_argument import drop_context_argument, warn_of_unannotated_context
from fedlocal.objective.losses import cross_entropy, squared_error
from fedlocal.objective.objective import Loss
from fedlocal.objective.stages.placement import Examples, PlacedModel
from fedlocal.utils.arrays import IntArray


@dataclass(frozen=True)
class ChosenLoss:
    """The loss of a run, and the examples on which it was tried.

    Attributes:
        loss: The user's loss, which may take a `LossContext`, or the default loss.
        criterion: That loss as a function of outputs and targets alone.
        examples: The training examples, with the targets in the shape that the loss needs.
        sample: The rows of the examples for dry runs.
        dry_run: The model and the criterion with the first of these examples.
    """

    loss: Any
    criterion: Loss
    examples: Examples
    sample: IntArray
    dry_run: DryRun


def add_safe_trimming(placed: PlacedModel, examples: Examples, loss: Loss | None) -> Examples:
    """Return the examples with the lengths to which their padding can be cut, if there are any."""
    if placed.task is not None or isinstance(examples.x, StreamedInputs):
        return examples
    trimming = find_safe_padding_trimming(placed.model, loss, examples.x, examples.y)
    return replace(examples, trimming=trimming)


def choose_loss(placed: PlacedModel, examples: Examples, loss: Any) -> ChosenLoss:
    """Return the loss of a run: `loss`, or a default that fits the outputs and targets.

    Raises:
        ValueError: The model, the loss and the targets do not fit together.
    """
    sizes = placed.sizes
    output = None
    if placed.task is None:
        sample = np.arange(min(len(examples.x), sizes.forward))
        first_run = DryRun(placed.model, cross_entropy, *examples.read(sample))
        compute = partial(_compute_sample_output, first_run)
        output = retry_with_smaller_batches(compute, len(sample), sizes.least)
        if loss is None:
            loss = choose_default_loss(output, examples.y)
            if loss is squared_error and examples.y.dim() == 1:
                examples = replace(examples, y=examples.y[:, None])
        elif loss is cross_entropy and examples.y.dim() > 2:
            loss = choose_cross_entropy(output, examples.y)
    else:
        largest_client = int(examples.clients.sizes.argmax())
        sample = select_first_examples(examples.clients, largest_client, sizes.forward)
    criterion = drop_context_argument(loss)
    warn_of_unannotated_context(loss)
    dry_run = DryRun(placed.model, criterion, *examples.read(sample), placed.task)
    if output is not None:
        with torch.no_grad():
            check_all_targets(criterion, dry_run, examples.y, output)
    return ChosenLoss(loss, criterion, examples, sample, dry_run.select(slice(sizes.covered)))


def _compute_sample_output(dry_run: DryRun, size: int) -> Tensor:
    """Compute the eval-mode output of a copy of the model on the first `size` examples."""
    model = copy_model_sharing_frozen(dry_run.model).eval()
    with torch.no_grad():
        return replace(dry_run, model=model).select(slice(size)).compute_output()
