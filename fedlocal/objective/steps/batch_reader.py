"""Read the examples of a batch: normalized, trimmed and augmented, whole or in micro-batches.

A batch of padded token sequences is trimmed to its last target, if `checks/trimming_check.py` finds
that model and loss allow it. In eager mode, the objective reads the length from a batch's targets.
Under vmap and in traces it cannot read values, so the batch carries the length as the shape of
`Batch.draws`; see `attach_trim_length`.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial, reduce
from typing import cast

import torch
from torch import Tensor

from fedlocal.data.lazy.inputs import CollatedInputs, StreamedInputs, materialize_if_streamed
from fedlocal.data.pixels import Scale
from fedlocal.data.windows.lazy_windows import LazyWindows
from fedlocal.objective.augment import Augment, DenseTargets, MovesTargets, NoAugment
from fedlocal.objective.gradients import (
    Batch,
    Gradients,
    LocalParts,
    StepGradient,
    is_torch_func_wrapped,
)
from fedlocal.objective.steps.micro_batches import (
    MicroBatchSource,
    exceeds_token_read_limit,
    iterate_sequence_index_blocks,
    needs_micro_batches,
)
from fedlocal.objective.steps.target_weights import compute_target_weights
from fedlocal.utils.torch_private import is_fake_tensor
from fedlocal.vectors.trees import Tree, is_absent, is_present

# Number of examples whose targets are scanned at once.
_BLOCK = 1024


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
        if isinstance(self.x, StreamedInputs):
            seeds = None if is_absent(batch.draws) else batch.draws[:, -1]
            inputs = self.normalize(self.x.read_batch(batch.indices, seeds))
        else:
            inputs = self.normalize(self.x[batch.indices])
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

    def _read_targets(self, batch: Batch) -> Tensor:
        x = self.x
        if is_absent(batch.draws) or not isinstance(x, StreamedInputs) or x.stream.has_labels:
            return self.y[batch.indices]
        return x.read_batch(batch.indices, batch.draws[:, -1], targets=self.y)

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

    `inputs` are [B, C, H, W], and `random_parameters` are their draws, [B, n]. The `targets`
    [B, ...] stay unchanged if `dense_targets` is None.
    """
    if dense_targets is None:
        return augment.apply(inputs, random_parameters), targets
    planes = targets.reshape(len(targets), -1, *targets.shape[-2:])
    inputs, planes = cast(MovesTargets, augment).apply_with_targets(
        inputs, planes, random_parameters, dense_targets
    )
    return inputs, planes.reshape(targets.shape)


@dataclass(frozen=True)
class Trimming:
    """The lengths to which batches of padded token sequences may be shortened.

    Cutting off the padding after a batch's last target saves computation and does not change the
    loss.

    Attributes:
        lengths: The allowed lengths in ascending order. All are primes, so that the generator of
            dropout masks can recognize the sequence axis by its size.
        context: Length of an untrimmed sequence, which is larger than all `lengths`.
        ignored: The target value that marks padding, which the loss ignores.

    >>> trimming, targets = Trimming((2, 5), 6, -100), torch.full((3, 6), -100)
    >>> targets[0, 1] = targets[1, 2] = 7
    >>> trimming.find_length(targets[:1]), trimming.find_length(targets)
    (2, 5)
    """

    lengths: tuple[int, ...]
    context: int
    ignored: int

    def find_length(self, targets: Tensor) -> int:
        """Return the shortest length that keeps all non-ignored targets [..., context]."""
        return self._get_bucket_length(int(self._find_buckets(targets).max()))

    def find_dataset_length(self, targets: Tensor) -> int:
        """Return the shortest length that keeps all targets of a dataset, scanned in blocks.

        The scan ends at the first block that cannot be trimmed.
        """
        longest = self.lengths[0]
        for first in range(0, len(targets), _BLOCK):
            longest = max(longest, self.find_length(targets[first : first + _BLOCK]))
            if longest == self.context:
                break
        return longest

    def choose_batch_length(self, batch: Batch, targets: Tensor, sizes: Sequence[int] = ()) -> int:
        """Return the length at which a batch is computed.

        Args:
            batch: The batch, which may carry its length.
            targets: Its untrimmed targets, [B, context].
            sizes: Batch sizes for which the model draws random numbers. A length that divides one
                is skipped, because `TrimmedStream` would take the batch axis for positions.
        """
        if is_present(batch.draws):
            least = batch.draws.shape[-1]
        elif is_torch_func_wrapped(targets) or is_fake_tensor(targets):
            return self.context
        else:
            least = self.find_length(targets)
        usable = (each for each in self.lengths if all(size % each for size in sizes))
        return next((each for each in usable if each >= least), self.context)

    def group_by_length(self, targets: Tensor) -> Iterator[tuple[Tensor, int]]:
        """Yield the rows of targets [n, context] in each bucket, with the bucket's length."""
        buckets = torch.cat([self._find_buckets(block) for block in targets.split(_BLOCK)])
        for bucket in buckets.unique().tolist():
            yield (buckets == bucket).nonzero()[:, 0], self._get_bucket_length(bucket)

    def _find_buckets(self, targets: Tensor) -> Tensor:
        """Return the index of the shortest bucket that keeps each sequence's targets, [...]."""
        counted = targets != self.ignored
        return torch.stack([counted[..., each:].any(-1) for each in self.lengths]).sum(0)

    def _get_bucket_length(self, bucket: int) -> int:
        """Return a bucket's length; the index after the last bucket gives the untrimmed length."""
        return (*self.lengths, self.context)[bucket]


def attach_trim_length(batch: Batch, length: int) -> Batch:
    """Return a copy of a batch that tells the gradient function to trim sequences to `length`.

    Tensor values cannot be read under vmap or while tracing, so the length is passed as a shape:
    `batch.draws` is set to the kept positions, [..., B, length]. That field normally holds
    augmentation parameters, which trimmed runs do not have. Each length gets its own trace.
    """
    positions = torch.arange(length, device=batch.indices.device)
    return batch._replace(draws=positions.expand(*batch.indices.shape, length))


# torch.vmap names a function by its repr, which would format the targets at every call.
@dataclass(frozen=True, eq=False, repr=False)
class TrimmedGradient:
    """Wrapper of a gradient function that cuts trailing padding from token sequences.

    A batch that does not specify its length is trimmed to `longest`. This fixed default makes a
    runtime's execution plan independent of the batches that it happens to measure, which differ
    after a resume.

    Attributes:
        function: `Objective.step` or `Objective.gradient`.
        trimming: The allowed lengths, and the target value that marks padding.
        targets: The targets of all training examples, [n, sequence length].
        longest: The shortest allowed length that fits every training example.
    """

    function: Callable[[Tensor, LocalParts, Batch], StepGradient]
    trimming: Trimming
    targets: Tensor
    longest: int

    def __call__(self, x: Tensor, parts: LocalParts, batch: Batch) -> StepGradient:
        """Compute the gradient at the batch's encoded length, or else at the fixed length."""
        sized = attach_trim_length(batch, self.longest) if is_absent(batch.draws) else batch
        return self.function(x, parts, sized)

    def find_length(self, indices: Tensor) -> int:
        """Return the shortest length that keeps the targets of these examples."""
        return self.trimming.find_length(self.targets[indices])


def add_fixed_length_trimming(
    gradients: Gradients, trimming: Trimming | None, targets: Tensor
) -> Gradients:
    """Wrap gradient functions so that they trim padded sequences to a precomputed length.

    Under vmap and while tracing, the length cannot be read from a batch's targets. The wrappers
    default to the shortest allowed length that fits `targets`, the targets of the whole dataset. If
    `trimming` is None, `gradients` is returned unchanged.
    """
    if trimming is None:
        return gradients
    longest = trimming.find_dataset_length(targets)
    step, plain = (
        TrimmedGradient(function, trimming, targets, longest)
        for function in (gradients.step, gradients.plain)
    )
    return gradients._replace(step=step, plain=plain)


def remove_fixed_length_trimming(gradients: Gradients) -> Gradients:
    """Remove the wrappers that make gradient functions trim sequences to a fixed length.

    In eager mode, the unwrapped functions trim each batch as far as its own padding allows.
    """
    step, plain = (
        function.function if isinstance(function, TrimmedGradient) else function
        for function in (gradients.step, gradients.plain)
    )
    return gradients._replace(step=step, plain=plain)
