"""Check a dataset's targets against the model's output, for the losses that fedlocal knows."""

from torch import Tensor, nn
from torch.nn import functional as F

from fedlocal.data.target_check import check_class_index_targets, check_torch_class_targets
from fedlocal.objective.accuracy import get_ignore_index, unwrap_partial
from fedlocal.objective.checks.dry_run import DryRun
from fedlocal.objective.criteria import Criterion
from fedlocal.objective.losses import cross_entropy
from fedlocal.objective.objective import Loss


def check_all_targets(
    loss: Loss, dry_run: DryRun, targets: Tensor, output: Tensor | None = None
) -> None:
    """Raise ValueError if a dataset's targets do not suit the loss and the model's output.

    Args:
        loss: The loss. A `Criterion` is also fitted to the targets, for balanced class weights.
        dry_run: The model and a sample batch. If padding was trimmed from the batch's sequences,
            the targets are checked in windows of the trimmed length.
        targets: All targets of the dataset, [n, ...].
        output: The model's output on the sample batch; None computes it.
    """
    output = dry_run.compute_output() if output is None else output
    if dry_run.targets.shape[1:] == targets.shape[1:]:
        check_targets_for_known_loss(loss, output, targets)
        return
    length = dry_run.targets.shape[1]
    context = targets.shape[1]
    for first in range(0, context, length):
        check_targets_for_known_loss(
            loss, output, targets.narrow(1, min(first, context - length), length)
        )


def check_targets_for_known_loss(loss: Loss, output: Tensor, targets: Tensor) -> None:
    """Raise ValueError if targets do not suit the loss, such as class indices beyond the output.

    Only fedlocal's `Criterion` modules and `cross_entropy`, and torch's cross-entropy and NLL
    losses, are checked. A `Criterion` is also fitted to the targets, for balanced class weights.
    """
    if isinstance(loss, Criterion):
        loss.fit(output, targets)
    elif loss is cross_entropy:
        check_class_index_targets(output.shape, targets)
    elif _is_torch_class_loss(loss):
        ignored = get_ignore_index(loss)
        check_torch_class_targets(output.shape, targets, -100 if ignored is None else ignored)


def _is_torch_class_loss(loss: Loss) -> bool:
    """Return whether the loss is torch's cross-entropy or NLL loss, as a module or a function."""
    functions = (F.cross_entropy, F.nll_loss)
    return isinstance(loss, nn.CrossEntropyLoss | nn.NLLLoss) or unwrap_partial(loss) in functions
