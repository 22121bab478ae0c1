"""Trimming of padded token sequences: a batch is computed only up to its last target.

`trimming_check.py` decides whether model and loss allow it. In eager mode, the objective
reads the length from a batch's targets. Under vmap and in traces it cannot read values, so the
batch carries the length as the shape of `Batch.draws`; see `attach_trim_length`.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from fedlocal.objective.gradients import Batch, Gradients, LocalParts, StepGradient
from fedlocal.objective.steps.differentiation import is_torch_func_wrapped
from fedlocal.utils.torch_private import is_fake_tensor
from fedlocal.vectors.trees import is_absent, is_present

# Number of examples whose targets are scanned at once.
_BLOCK = 1024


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
