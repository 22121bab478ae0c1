"""Full-batch gradient and loss: the means over all examples of one client."""

from collections.abc import Callable

import torch
from torch import Tensor

from fedlocal.objective.gradients import Batch, Gradients, LocalParts
from fedlocal.objective.widening import widen_to_float32
from fedlocal.vectors.trees import Tree, is_absent


def compute_full_gradient(
    gradient_functions: Gradients,
    x: Tensor,
    parts: LocalParts,
    full_batch: Tree,
    loss_context: Tree = (),
) -> Tree:
    """Compute the gradient [P] of the mean loss over all of one client's examples.

    Args:
        gradient_functions: Functions that compute the gradient and the loss of one batch.
        x: The shared parameters, [P].
        parts: Personal parameters and buffers of the model.
        full_batch: The client's example indices in chunks (a `FullBatch`); with () the result is
            ().
        loss_context: Extra inputs of the loss, such as the received global model; () if it needs
            none.
    """

    def compute_batch_gradient(batch: Batch) -> Tensor:
        return gradient_functions.plain(x, parts, batch._replace(known=loss_context)).shared

    return _average_over_examples(compute_batch_gradient, full_batch, x.dtype)


def compute_full_loss(
    gradient_functions: Gradients,
    x: Tensor,
    parts: LocalParts,
    full_batch: Tree,
    loss_context: Tree = (),
) -> Tree:
    """Compute the mean loss [] over a client's examples; see `compute_full_gradient`."""

    def compute_batch_loss(batch: Batch) -> Tensor:
        return gradient_functions.plain(x, parts, batch._replace(known=loss_context)).loss

    return _average_over_examples(compute_batch_loss, full_batch, x.dtype)


def _average_over_examples(
    compute_value: Callable[[Batch], Tensor], full_batch: Tree, dtype: torch.dtype
) -> Tree:
    """Average a loss or gradient over all of one client's examples, one chunk at a time.

    Args:
        compute_value: Returns the mean over one chunk, which is then weighted by the chunk's number
            of examples without padding.
        full_batch: The client's example indices in chunks (a `FullBatch`); with () the result is
            ().
        dtype: Dtype of the result. The sum is computed in at least float32.
    """
    if is_absent(full_batch):
        return ()
    indices, masks, key = full_batch

    def evaluate_part(part: int) -> Tensor:
        part_key = key if is_absent(key) else key + part
        mask = masks if is_absent(masks) else masks[part]
        return widen_to_float32(compute_value(Batch(indices[part], mask, key=part_key)))

    if is_absent(masks):
        # One part, or parts of equal length: their mean.
        later_parts = map(evaluate_part, range(1, len(indices)))
        return (sum(later_parts, evaluate_part(0)) / len(indices)).to(dtype)
    # The sum converts the whole mask to its own type.
    counts = masks.sum(1, dtype=torch.int32).to(torch.promote_types(dtype, torch.float32))
    total = 0.0
    for part in range(len(counts)):
        # A part that consists of padding has no mean.
        total = total + torch.where(counts[part] > 0, counts[part] * evaluate_part(part), 0.0)
    return (total / counts.sum()).to(dtype)
