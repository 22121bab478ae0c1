"""The batch that a gradient function takes, the gradient that it returns, and its clipping."""

from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor
from torch.func import debug_unwrap

from fedlocal.objective.precision import Precision
from fedlocal.vectors.lengths import l2_norm
from fedlocal.vectors.trees import Tree, is_absent, take, tree_map

# Parameters with respect to which a gradient is taken: shared [P], and personal [Q] or ().
Point = tuple[Tensor, Tree]


class LocalParts(NamedTuple):
    """The personal parameters and the buffers of a client's model, as flat vectors.

    Attributes:
        personal: Parameters that stay on their client, [Q]; () if there are none.
        buffers: Buffers that `forward` changes, [B]; () if there are none.
    """

    personal: Tree = ()
    buffers: Tree = ()


NO_PARTS = LocalParts()


class Batch(NamedTuple):
    """The mini-batch of one local step: example indices, masks and random numbers.

    Optional fields hold the empty tuple () when they do not apply.

    Attributes:
        indices: Indices of the examples, [B].
        mask: Whether each example is real and not padding, [B]; () if the batch is not padded.
        active: False for a dummy step that only pads a client's number of steps, []; () if all
            steps are real.
        draws: Random augmentation parameters of each example, [B, n]; () without augmentation. If
            padded sequences are trimmed, it may hold the positions to keep (`Trimming`). For
            streamed inputs, a last column seeds the transforms (`data/lazy/inputs.py`).
        key: Seed of the model's random numbers, such as dropout masks, []; () if it draws none.
        shared: True if the step trains only the shared parameters, False if it trains only the
            personal parameters, []; () if it trains both.
        drawn: Actual and expected size of a batch whose size is random, [2], and any second key of
            its noise. The batch consists of the first entries of `indices`. () for other batches.
        known: The received and previous parameters and the label counts (`ClientContext`), for a
            loss that takes a `LossContext`; () for other losses.
    """

    indices: Tensor
    mask: Tree = ()
    active: Tree = ()
    draws: Tree = ()
    key: Tree = ()
    shared: Tree = ()
    drawn: Tree = ()
    known: Tree = ()

    def take_half(self, which: int) -> Batch:
        """Return half of the batch: the examples at even positions for 0, at odd ones for 1."""
        indices, mask, draws = take((self.indices, self.mask, self.draws), slice(which, None, 2))
        key = self.key if is_absent(self.key) else self.key + which
        return self._replace(indices=indices, mask=mask, draws=draws, key=key)


class StepGradient(NamedTuple):
    """Gradient of a mini-batch loss, with the loss and the new buffers.

    Attributes:
        shared: Gradient with respect to the shared parameters, [P].
        personal: Gradient with respect to the personal parameters, [Q] or ().
        loss: Mean loss without the l2 term, [].
        buffers: Buffers after the step, [B] or ().
        point: The shared and the personal parameters, [P] and [Q] or (), if the model has
            overwritten them in its call; the optimizer step starts from these. Otherwise ().
    """

    shared: Tensor
    personal: Tree
    loss: Tensor
    buffers: Tree
    point: Tree = ()


class FullBatch(NamedTuple):
    """All examples of a client, in C chunks that are evaluated one after another.

    Attributes:
        indices: Indices of the examples, [C, B].
        real: Mask of the examples that are not padding, [C, B]; () if there is no padding.
        key: Key of the model's random numbers, []; () if the model draws none.
    """

    indices: Tensor
    real: Tree = ()
    key: Tree = ()


class Gradients(NamedTuple):
    """The gradient functions that a client calls, and the limits on how they may be run.

    Attributes:
        step: Computes the gradient of a local step, with augmentation and clipping.
        plain: Computes the gradient without augmentation or clipping.
        precision: Precision of matrix products.
        pads: Returns whether a padded batch with a mask gives exactly the gradient of its real
            examples, with this model and loss. If not, batches are never padded.
        sequential_reason: Why clients must be computed one at a time and without tracing; "" if
            there is no such restriction.
        in_context: Whether the loss takes a `LossContext`, whose tensors each batch must then carry
            in `Batch.known`.
        targets: Returns the number of a batch's targets that count in its loss, [].
    """

    step: Callable[[Tensor, LocalParts, Batch], StepGradient]
    plain: Callable[[Tensor, LocalParts, Batch], StepGradient]
    precision: Precision = "full"
    pads: Callable[[], bool] = lambda: False
    sequential_reason: str = ""
    in_context: bool = False
    targets: Callable[[Batch], Tensor] = lambda batch: batch.indices.new_ones(())


def is_torch_func_wrapped(tensor: Tensor) -> bool:
    """Return whether a tensor is wrapped by a torch.func transform, such as vmap."""
    return debug_unwrap(tensor, recurse=False) is not tensor


def add_l2_gradient(grad: StepGradient, l2: float, point: Point) -> StepGradient:
    """Return `grad` plus the gradient of the L2 penalty, which is `l2` times the parameters."""
    shared, personal = tree_map(lambda g, at: g + l2 * at, (grad.shared, grad.personal), point)
    return grad._replace(shared=shared, personal=personal)


def clip_joint_norm(grad: StepGradient, max_norm: float) -> StepGradient:
    """Clip the shared and the personal gradient so that their joint norm is at most `max_norm`."""
    if is_absent(grad.personal):
        return grad._replace(shared=clip_to_norm(grad.shared, max_norm))
    whole = clip_to_norm(torch.cat([grad.shared, grad.personal]), max_norm)
    shared, personal = whole.split([len(grad.shared), len(grad.personal)])
    return grad._replace(shared=shared, personal=personal)


def clip_to_norm(grad: Tensor, norm: float) -> Tensor:
    """Clip a gradient [P] so that its Euclidean norm is at most `norm`.

    A zero gradient stays zero, and norm = inf clips nothing. If the gradient's norm overflows, the
    result is NaN and not zero, so that divergence is visible.

    Reference: Pascanu, Mikolov, Bengio. On the difficulty of training recurrent neural networks.
    2013. https://arxiv.org/abs/1211.5063

    >>> clip_to_norm(torch.tensor([3.0, 4.0]), 1.0), clip_to_norm(torch.zeros(2), 1.0)
    (tensor([0.6000, 0.8000]), tensor([0., 0.]))
    """
    grad_norm = l2_norm(grad)
    return grad * torch.where(grad_norm.isinf(), torch.nan, torch.clamp(norm / grad_norm, max=1.0))
