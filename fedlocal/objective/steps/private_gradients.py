"""DP-SGD: gradients with example-level differential privacy.

Abadi, Chu, Goodfellow, McMahan, Mironov, Talwar, Zhang. Deep Learning with Differential Privacy.
2016. https://arxiv.org/abs/1607.00133
"""

from collections.abc import Callable
from dataclasses import dataclass, field

import torch
from torch import Tensor

from fedlocal.objective.randomness.random_stream import Stream
from fedlocal.vectors.lengths import length
from fedlocal.vectors.trees import Tree, leaves, map_rows


@dataclass(frozen=True)
class PrivateGradients:
    """DP-SGD: sum clipped per-example gradients, add noise, divide by the expected batch size.

    Attributes:
        clip: Clipping norm C of each per-example gradient.
        noise: Noise multiplier z; the noise of the sum has the standard deviation z C in each
            coordinate.
        has_float64: Whether the device has float64. Server and nodes compare the repr of this
            object, and may have different devices.
    """

    clip: float
    noise: float
    has_float64: bool = field(default=True, repr=False)

    def mean(self, rows: Tensor, drawn: Tensor, stream: Stream) -> Tensor:
        """Return the private mean of gradients, [P].

        Args:
            rows: Gradient of each example, [B, P]. A non-finite gradient counts as zero.
            drawn: Actual and expected batch size, [2]; the batch consists of the first rows.
            stream: Source of the noise.
        """
        norms = length(rows)
        counts = is_drawn(rows, drawn) & norms.isfinite()
        # Exactly 1 for a gradient that is short enough.
        scales = torch.where(counts, self.clip / norms.clamp(min=self.clip), 0.0)
        # 0 times infinity is NaN, which nansum skips.
        total = (scales[:, None] * rows).nansum(0)
        if self.noise:
            # Float32 noise never reaches 6 standard deviations, which an adversary may notice.
            precise = torch.float64 if self.has_float64 else rows.dtype
            normal = stream.normal((rows.shape[1],), precise).to(rows.dtype)
            total = total + self.noise * self.clip * normal
        return total / expected_size(drawn)


def of_each(function: Callable[..., tuple[Tensor, ...]], *examples: Tensor) -> tuple[Tensor, ...]:
    """Apply a function to each example, vectorized if possible; the results are [B, ...]."""
    try:
        return map_rows(function)(*examples)  # type: ignore[return-value]
    except RuntimeError:
        # torch.vmap refuses models and losses that look at values.
        outcomes = [function(*one) for one in zip(*examples, strict=True)]
        return tuple(torch.stack(parts) for parts in zip(*outcomes, strict=True))


def join_vectors(parts: Tree) -> Tensor:
    """Return the vectors of a tree as one; a single one is not copied."""
    vectors = [*leaves(parts)]
    return vectors[0] if len(vectors) == 1 else torch.cat(vectors)


def is_drawn(rows: Tensor, drawn: Tensor) -> Tensor:
    """Return a mask of the rows [B, ...] that are in the batch, [B]."""
    return torch.arange(len(rows), device=rows.device) < drawn[0]


def expected_size(drawn: Tensor) -> Tensor:
    """Return the expected size of a batch, []; 1 for a step that is padding."""
    return drawn[1].clamp(min=1)
