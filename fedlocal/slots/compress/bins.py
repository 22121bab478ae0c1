"""Statistical quantization, which replaces each coordinate with the mean of its bin."""

from dataclasses import dataclass
from math import sqrt
from typing import NamedTuple

import torch
from torch import Tensor

from fedlocal.slots.compress.base import Compressor, Field
from fedlocal.slots.compress.quantise import to_safe_divisor
from fedlocal.utils.checks import check_integer, check_number
from fedlocal.vectors.lengths import l2_norm
from fedlocal.vectors.trees import Tree


class BinnedMessage(NamedTuple):
    """A vector that `BinMeans` has quantized: a table of bin means, and an index per value.

    Attributes:
        means: Mean of the values in each bin, [2^bits].
        codes: Bin of each value, [P].
    """

    means: Tensor
    codes: Tensor


@dataclass(frozen=True)
class BinMeans(Compressor):
    """Quantize to 2^bits bins that span `sigmas` standard deviations; decode to the bin's mean.

    The outermost bins are unbounded. One bin is centered on the mean, so there is one more bin
    above the mean than below it. (The authors quantize the negated update, so their extra bin is
    below the mean.) The compressor is biased, and its error is at most the norm of the vector.

    Reference: the code of Sarfi et al. SparseLoCo. 2025. https://arxiv.org/abs/2508.15706

    Attributes:
        bits: Bits per scalar, from 2 to 8.
        sigmas: Total width of the bins, in standard deviations of the vector's entries.

    >>> v = torch.tensor([-4.0, -3.0, 0.0, 1.0, 6.0])
    >>> message, _ = BinMeans().encode(v, state=(), noise=v)  # it uses neither state nor noise
    >>> BinMeans().decode(message, noise=v, size=5)
    tensor([-3.5000, -3.5000,  0.5000,  0.5000,  6.0000])
    """

    bits: int = 2
    sigmas: float = 6.0

    def __post_init__(self) -> None:
        """Raise ValueError unless bits is one of 2 to 8, and sigmas is positive."""
        check_integer("bits", self.bits, 2, "; for one bit use the compressor sign")
        if self.bits > 8:
            raise ValueError(f"bits must be at most 8, got {self.bits}; bf16 and fp16 use 16")
        check_number("sigmas", self.sigmas, "; the papers use 6", above=0)

    def encode(self, v: Tensor, state: Tree, noise: Tensor) -> tuple[BinnedMessage, Tree]:
        bins = 2**self.bits
        # Scale to unit size: float32 cannot hold the square of 1e20 or 1e-23.
        largest = to_safe_divisor(v.abs().amax())
        unit = v / largest
        offset = unit.mean() - unit
        width = self.sigmas / bins * l2_norm(offset) / sqrt(max(1, v.shape[0] - 1))
        # A non-finite value propagates to the mean of its bin.
        codes = (
            (offset / to_safe_divisor(width) + bins // 2).round().nan_to_num(0.0).clamp(0, bins - 1)
        )
        means = torch.stack([_compute_masked_mean(unit, codes == code) for code in range(bins)])
        return BinnedMessage(largest * means, codes.to(torch.uint8)), state

    def decode(self, message: BinnedMessage, noise: Tensor, size: int) -> Tensor:
        return message.means.gather(0, message.codes.long())

    def layout(self, size: int) -> BinnedMessage:
        return BinnedMessage(Field(2**self.bits), Field(size, self.bits))  # type: ignore[arg-type]


def _compute_masked_mean(v: Tensor, mask: Tensor) -> Tensor:
    """Return the mean of the entries of v in the mask `mask`, or 0 if there are none."""
    # Avoid scatter_add, whose running sum loses precision on long vectors.
    return torch.where(mask, v, 0.0).sum() / mask.sum().clamp(min=1)
