"""Types of a gradient function: the batch that it takes and the gradient that it returns."""

from collections.abc import Callable
from typing import NamedTuple

from torch import Tensor

from fedlocal.objective.precision import Precision
from fedlocal.vectors.trees import Tree, take


class LocalParts(NamedTuple):
    """Parts of a model besides the shared parameters.

    personal: Parameters that stay with their client, [Q]; () for none.
    buffers: Buffers that `forward` changes, [B]; () for none.
    """

    personal: Tree = ()
    buffers: Tree = ()


NO_PARTS = LocalParts()


class Batch(NamedTuple):
    """Work of one local step: a row of the client's indices, draws and keys.

    indices: Examples, [B]. mask: Real examples of a padded batch, [B]; () where none is padded.
    active: Whether the step is real, []; () if all are. draws: Augmentation of each example, [B,
    n]; () without one. key: Key of the model's random numbers, []; () where it draws none. shared:
    Whether the step trains the shared parameters and not the personal ones, []; () if it trains
    both. drawn: Number of examples of a batch whose size is random, the first of `indices`, and its
    expectation, [2]; () elsewhere. known: Tensors of the client for a loss in context
    (`loss_context.Known`); () elsewhere.

    Where padded sequences are trimmed, `draws` may hold the positions to keep (`trimming.py`).
    """

    indices: Tensor
    mask: Tree = ()
    active: Tree = ()
    draws: Tree = ()
    key: Tree = ()
    shared: Tree = ()
    drawn: Tree = ()
    known: Tree = ()

    def half(self, which: int) -> "Batch":
        """Return one of the two mini-batches whose examples alternate in this one."""
        indices, mask, draws = take((self.indices, self.mask, self.draws), slice(which, None, 2))
        key = self.key if self.key == () else self.key + which
        return self._replace(indices=indices, mask=mask, draws=draws, key=key)


class StepGradient(NamedTuple):
    """Gradient of a mini-batch loss, with the loss and the new buffers.

    shared: Gradient with respect to the shared parameters, [P]. personal: With respect to the
    personal ones, [Q] or (). loss: Mean loss without the l2 term, []. buffers: Buffers after the
    step, [B] or ().
    """

    shared: Tensor
    personal: Tree
    loss: Tensor
    buffers: Tree


class FullBatch(NamedTuple):
    """All examples of a client, in parts that are evaluated one after another.

    indices: Examples, [C, B]. real: Mask of the examples that are not padding, [C, B]; () for all.
    key: Key of the model's random numbers, []; () where it draws none.
    """

    indices: Tensor
    real: Tree = ()
    key: Tree = ()


class Gradients(NamedTuple):
    """Gradient functions of the objective, `Objective.step` and `Objective.gradient`.

    step: Gradient of a local step, augmented and clipped. plain: Gradient of the examples as they
        are.
    precision: Precision of matrix products. pads: Whether a padded batch with a mask gives exactly
    the gradient of its real examples, with this model and loss; otherwise batches are never padded.
    alone: Reason why clients are computed one at a time and without a trace; "" if they need not.
    in_context: Whether the loss reads `Batch.known`.
    targets: Number of a batch's targets that count in its loss, [].
    """

    step: Callable[[Tensor, LocalParts, Batch], StepGradient]
    plain: Callable[[Tensor, LocalParts, Batch], StepGradient]
    precision: Precision = "full"
    pads: Callable[[], bool] = lambda: False
    alone: str = ""
    in_context: bool = False
    targets: Callable[[Batch], Tensor] = lambda batch: batch.indices.new_ones(())
