"""Read the examples of a batch: normalized, trimmed and augmented, whole or in micro-batches."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial, reduce
from typing import cast

import torch
from torch import Tensor

from fedlocal.data.lazy.collated import CollatedInputs
from fedlocal.data.lazy.inputs import StreamedInputs, materialize_if_streamed
from fedlocal.data.pixels import Scale
from fedlocal.data.windows.lazy_windows import LazyWindows
from fedlocal.objective.augment import Augment, DenseTargets, MovesTargets, NoAugment
from fedlocal.objective.gradients import Batch
from fedlocal.objective.steps.accumulation import (
    MicroBatchSource,
    exceeds_token_read_limit,
    iterate_sequence_index_blocks,
    needs_micro_batches,
)
from fedlocal.objective.steps.target_weights import compute_target_weights
from fedlocal.objective.steps.trimming import Trimming
from fedlocal.vectors.trees import Tree, is_absent


@dataclass(frozen=True, eq=False, repr=False)
class BatchReader:
    """Converts the indices of a batch to the model's inputs and the loss's targets.

    Attributes:
        x: The inputs of all examples, [n, ...].
        y: The targets of all examples, [n, ...].
        loss: The loss, which determines the weight of each target. It is never called.
        scale: Normalization of images that are stored as bytes; None if `x` needs none.
        augment: Data augmentation of the images in local steps.
        dense: How per-pixel targets are augmented with their images; None if they are not.
        trimming: Lengths to which padded sequences are trimmed; None for no trimming.
        is_random: Whether the model or the loss draws random numbers in train mode.
        accumulate: Number of micro-batches per batch for gradient accumulation.
        micro_batch: Micro-batch size for very large batches; None turns their automatic splitting
            off.
    """

    x: Tensor
    y: Tensor
    loss: Callable[[Tensor, Tensor], Tensor]
    scale: Scale | None
    augment: Augment
    dense: DenseTargets | None
    trimming: Trimming | None
    is_random: bool
    accumulate: int
    micro_batch: int | None

    def normalize(self, inputs: Tensor) -> Tensor:
        """Convert inputs in the format of `x`, such as byte images, to model inputs."""
        inputs = inputs if isinstance(inputs, CollatedInputs) else materialize_if_streamed(inputs)
        return inputs if self.scale is None else self.scale.normalize(inputs)

    def read(self, batch: Batch) -> tuple[Tensor, Tensor]:
        """Return the model's inputs and the targets of a batch; padded sequences are trimmed."""
        inputs = self.normalize(self._read_inputs(batch))
        targets = self._read_targets(batch)
        if self.trimming is None:
            return inputs, targets
        parts = min(self.accumulate, len(inputs))
        sizes = (len(inputs) // parts, -(-len(inputs) // parts)) if self.is_random else ()
        length = self.trimming.choose_batch_length(batch, targets, sizes)
        return inputs[:, :length].contiguous(), targets[:, :length].contiguous()

    def read_augmented(self, batch: Batch) -> tuple[Tensor, Tensor]:
        """Return the inputs and targets of a local step's batch after augmentation."""
        inputs, targets = self.read(batch)
        if is_absent(batch.draws) or self.augment == NoAugment():
            return inputs, targets
        draws = batch.draws[:, :-1] if isinstance(self.x, StreamedInputs) else batch.draws
        return augment_batch(self.augment, self.dense, inputs, targets, draws)

    def _read_inputs(self, batch: Batch) -> Tensor:
        if not isinstance(self.x, StreamedInputs):
            return self.x[batch.indices]
        seeds = None if is_absent(batch.draws) else batch.draws[:, -1]
        return self.x.read_batch(batch.indices, seeds)

    def _read_targets(self, batch: Batch) -> Tensor:
        if (
            is_absent(batch.draws)
            or not isinstance(self.x, StreamedInputs)
            or self.x.stream.has_labels
        ):
            return self.y[batch.indices]
        return self.x.read_batch(batch.indices, batch.draws[:, -1], targets=self.y)

    def needs_lazy_reading(self, batch: Batch) -> bool:
        """Return whether a batch has so many token windows that it is read in micro-batches."""
        if needs_micro_batches(len(batch.indices), self.micro_batch):
            return True
        if self.accumulate == 1 or self.trimming is not None or not isinstance(self.y, LazyWindows):
            return False
        return exceeds_token_read_limit(len(batch.indices), self.y.shape[1])

    def split_examples(self, inputs: Tensor, targets: Tensor, mask: Tree) -> MicroBatchSource:
        """Prepare examples that are already in memory for gradient accumulation."""
        counts = self._count_per_example(targets, mask)
        return MicroBatchSource(
            size=len(inputs),
            read=lambda rows: (inputs[rows], targets[rows]),
            weight=lambda rows: counts[rows].sum(),
        )

    def split_lazily(self, batch: Batch) -> MicroBatchSource:
        """Prepare a batch for gradient accumulation that reads one micro-batch at a time."""

        def read(rows: slice) -> tuple[Tensor, Tensor]:
            return self.read(Batch(batch.indices[rows]))

        return MicroBatchSource(len(batch.indices), read, partial(self._count_in_blocks, batch))

    def count_targets(self, batch: Batch) -> Tensor:
        """Return the divisor of a batch's mean loss: the total weight of its targets, []."""
        if self.dense is not None:
            return self._count_per_example(self.read_augmented(batch)[1], batch.mask).sum()
        if self.needs_lazy_reading(batch):
            return self._count_in_blocks(batch, slice(None))
        return self._count_per_example(self._read_targets(batch), batch.mask).sum()

    def _count_in_blocks(self, batch: Batch, rows: slice) -> Tensor:
        """Return the total target weight of some rows of a batch, reading targets in blocks."""
        blocks = iterate_sequence_index_blocks(batch, rows, self.y.shape[1])
        counts = (self._count_per_example(self.y[ids], mask).sum() for ids, mask in blocks)
        return reduce(torch.add, counts)

    def _count_per_example(self, targets: Tensor, mask: Tree) -> Tensor:
        """Return the total weight of each example's targets, [B]; 0 for padding examples."""
        each = compute_target_weights(self.loss, targets).reshape(len(targets), -1).sum(1)
        return each if is_absent(mask) else each * mask


def augment_batch(
    augment: Augment,
    dense_targets: DenseTargets | None,
    inputs: Tensor,
    targets: Tensor,
    random_parameters: Tensor,
) -> tuple[Tensor, Tensor]:
    """Apply data augmentation to a batch of images, and return (inputs, targets).

    Args:
        augment: The augmentation.
        dense_targets: How per-pixel targets, such as segmentation masks, are transformed with their
            images; None leaves the targets unchanged.
        inputs: The images, [B, C, H, W].
        targets: Their targets, [B, ...].
        random_parameters: The random augmentation parameters of each image, such as crop offsets,
            [B, n].
    """
    if dense_targets is None:
        return augment.apply(inputs, random_parameters), targets
    planes = targets.reshape(len(targets), -1, *targets.shape[-2:])
    inputs, planes = cast(MovesTargets, augment).apply_with_targets(
        inputs, planes, random_parameters, dense_targets
    )
    return inputs, planes.reshape(targets.shape)
