"""Choose the loss of a run that names none, and check the targets for the losses that we know."""

from torch import Tensor, nn
from torch.nn import functional as F

from fedlocal.data.target_check import check_class_index_targets, check_torch_class_targets
from fedlocal.objective.checks.dry_run import DryRun
from fedlocal.objective.criteria import (
    TORCH_IGNORE_INDEX,
    Criterion,
    CrossEntropy,
    get_ignore_index,
    unwrap_partial,
)
from fedlocal.objective.losses import cross_entropy, squared_error
from fedlocal.objective.objective import Loss
from fedlocal.utils.run_warnings import warn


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
        window = targets.narrow(1, min(first, context - length), length)
        check_targets_for_known_loss(loss, output, window)


def check_targets_for_known_loss(loss: Loss, output: Tensor, targets: Tensor) -> None:
    """Raise ValueError if targets do not suit the loss, such as class indices beyond the output.

    Only fedlocal's `Criterion` modules and `cross_entropy`, and torch's cross-entropy and NLL
    losses, are checked. A `Criterion` is also fitted to the targets, for balanced class weights.
    """
    functions = (F.cross_entropy, F.nll_loss)
    if isinstance(loss, Criterion):
        loss.fit(output, targets)
    elif loss is cross_entropy:
        check_class_index_targets(output.shape, targets)
    elif isinstance(loss, nn.CrossEntropyLoss | nn.NLLLoss) or unwrap_partial(loss) in functions:
        ignored = get_ignore_index(loss)
        check_torch_class_targets(output.shape, targets, -100 if ignored is None else ignored)


def choose_default_loss(output: Tensor | None, targets: Tensor | None) -> Loss:
    """Return squared error for floating-point targets of the output's shape, else cross-entropy.

    Floating-point targets that are all 0 or 1 are probably classes. They get cross-entropy, which
    rejects their dtype with a message that names the fix. An argument is None if it is unknown.
    """
    if targets is None or not targets.is_floating_point():
        return choose_cross_entropy(output, targets)
    fits = (
        output is None
        or _to_column_vector(targets).shape[1:] == _to_column_vector(output).shape[1:]
    )
    if not fits or bool(((targets == 0) | (targets == 1)).all()):
        return cross_entropy
    return squared_error if output is not None and output.dim() > 1 else compute_squared_error


def choose_cross_entropy(output: Tensor | None, targets: Tensor | None) -> Loss:
    """Return a cross-entropy loss whose class axis matches the shapes of output and targets.

    The class axis is the last one, except for masks [B, H, W] that match only axis 1.
    """
    if targets is None or targets.dim() < 3 or targets.is_floating_point():
        return cross_entropy
    if output is not None and output.shape[2:] != targets.shape[1:]:
        return cross_entropy
    if output is None or output.shape[1:-1] != targets.shape[1:]:
        return CrossEntropy(ignore_index=TORCH_IGNORE_INDEX, class_dim=1)
    warn(
        f"the classes are assumed to be the last dimension of the model's output {[*output.shape]};"
        " if they are its channels, use loss=cross_entropy loss.class_dim=1, or"
        " CrossEntropy(class_dim=1)",
        stacklevel=5,
    )
    return cross_entropy


def compute_squared_error(output: Tensor, target: Tensor) -> Tensor:
    """Compute the batch mean of half the squared error, treating [B] and [B, 1] as one shape."""
    return squared_error(_to_column_vector(output), _to_column_vector(target))


def _to_column_vector(values: Tensor) -> Tensor:
    """Reshape a scalar or a vector to [n, 1]; return other tensors unchanged."""
    return values.reshape(-1, 1) if values.dim() < 2 else values
