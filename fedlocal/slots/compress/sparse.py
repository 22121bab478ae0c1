"""Sparsifiers, which send only a few coordinates of a vector, exactly or quantized.

`layout` declares the fields of a message; `rounds/messages/packing.py` counts and packs their bits.
"""

from collections.abc import Callable
from dataclasses import dataclass
from math import ceil
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedlocal.slots.compress.base import BLOCK_SIZE, Compressor, Field, is_long_cpu_vector
from fedlocal.utils.checks import check_number
from fedlocal.utils.machine.threads import run_in_threads
from fedlocal.utils.spelling import accept_american_field_names
from fedlocal.vectors.trees import Tree

SortKey = Callable[[Tensor], Tensor]

# Largest length at which sorting everything is faster. Many short rows are sorted at once.
MAX_FULL_SORT_SIZE = 1024
# Relative difference below which two float64 magnitudes count as equal.
_TIE_TOLERANCE = 1e-10


@dataclass(frozen=True)
class Sparsifier(Compressor):
    """Base class of compressors that keep ceil(ratio P) of P coordinates, and at least one."""

    ratio: float = 0.01

    def __post_init__(self) -> None:
        check_number("ratio", self.ratio)
        if not 0 < self.ratio <= 1:
            raise ValueError(
                f"ratio must be in (0, 1], got {self.ratio}; 0.01 keeps one coordinate in 100"
            )

    @property
    def lossless(self) -> bool:
        """Whether all coordinates are kept."""
        return self.ratio == 1

    def kept(self, size: int) -> int:
        """Return the number of coordinates sent out of `size`."""
        # The small allowance keeps 0.07 * 100 = 7.000000000000001 from becoming 8.
        return max(1, ceil(self.ratio * size * (1 - 1e-12)))


class Sparse(NamedTuple):
    """Message of `TopK`.

    Attributes:
        values: Kept coordinates, [k].
        indices: Their positions in 0..P-1, int64 [k].
    """

    values: Tensor
    indices: Tensor


@dataclass(frozen=True)
class TopK(Sparsifier):
    """A compressor that keeps the k coordinates of largest magnitude.

    It is contractive: the squared error is at most (1 - k / P) times the vector's squared norm.

    Attributes:
        ratio: Fraction of the P coordinates that is kept, in (0, 1]; k = ceil(ratio P).

    >>> v = torch.tensor([0.1, -3.0, 0.5, 2.0])
    >>> message, _ = TopK(0.5).encode(v, (), noise=v)
    >>> TopK(0.5).decode(message, noise=v, size=4)
    tensor([ 0., -3.,  0.,  2.])
    """

    def encode(self, v: Tensor, state: Tree, noise: Tensor) -> tuple[Sparse, Tree]:
        k = self.kept(v.shape[0])
        return _select_top_k_by_scores(v, compute_tie_broken_scores(v, k), k), state

    def decode(self, message: Sparse, noise: Tensor, size: int) -> Tensor:
        zeros = message.values.new_zeros(size)
        return zeros.index_put_((message.indices,), message.values)

    def layout(self, size: int) -> Sparse:
        k = self.kept(size)
        index_bits = max(1, (size - 1).bit_length())
        return Sparse(Field(k), Field(k, index_bits, size))  # type: ignore[arg-type]


class RandomKMessage(NamedTuple):
    """A message of the `RandomK` compressor: k randomly chosen entries of a vector.

    Attributes:
        values: The entries, [k]. Their indices are not sent, because sender and receiver derive
            them from the same random numbers.
    """

    values: Tensor


@dataclass(frozen=True)
class RandomK(Sparsifier):
    """A compressor that keeps k randomly chosen coordinates of a vector.

    No indices are sent: sender and receiver derive them from the same random numbers, `noise`.

    Attributes:
        ratio: Fraction of the P coordinates that is kept, in (0, 1]; k = ceil(ratio P).
        unbiased: Whether values are scaled by P / k, which gives the relative variance P / k - 1.
            Unscaled, the compressor is contractive with delta = k / P; error feedback uses that
            form in either case.

    >>> v, noise = torch.tensor([1.0, 2.0, 3.0, 4.0]), torch.tensor([0.3, 0.1, 0.9, 0.7])
    >>> message, _ = RandomK(0.5).encode(v, (), noise)
    >>> RandomK(0.5).decode(message, noise, size=4)
    tensor([2., 4., 0., 0.])
    """

    unbiased: bool = True

    def noise_size(self, size: int) -> int:
        return size

    def variance(self, size: int) -> float:
        return size / self.kept(size) - 1 if self.unbiased else 0.0

    def encode(self, v: Tensor, state: Tree, noise: Tensor) -> tuple[RandomKMessage, Tree]:
        return RandomKMessage(v.gather(0, self._select_indices(noise, v.shape[0]))), state

    def decode(self, message: RandomKMessage, noise: Tensor, size: int) -> Tensor:
        scale = 1 + self.variance(size)
        zeros = message.values.new_zeros(size)
        return zeros.index_put_((self._select_indices(noise, size),), scale * message.values)

    def layout(self, size: int) -> RandomKMessage:
        return RandomKMessage(Field(self.kept(size)))  # type: ignore[arg-type]

    def _select_indices(self, noise: Tensor, size: int) -> Tensor:
        """Return the indices of the k smallest random numbers, which are the kept coordinates."""
        # A stable sort breaks ties in the noise equally for one client and for many.
        if noise.device.type == "cpu":
            return find_top_indices(torch.neg, noise, self.kept(size))
        return torch.argsort(noise, stable=True)[: self.kept(size)]


class SparseCodes(NamedTuple):
    """A message of `QuantisedTopK`: a vector's k largest entries, quantized, and their indices.

    Attributes:
        codes: The quantizer's message for the kept values.
        indices: Positions of the kept values, int64 [k].
    """

    codes: Tree
    indices: Tensor


@accept_american_field_names
@dataclass(frozen=True)
class QuantisedTopK(Compressor):
    """Top-k sparsification, then quantization of the kept values: QTop_k of Qsparse-local-SGD.

    If the quantizer is unbiased, with relative variance omega_k on k values, the values are scaled
    by 1 / (1 + omega_k). This makes the result contractive with delta = k / (P (1 + omega_k)).

    Reference: Basu et al. Qsparse-local-SGD. 2019. https://arxiv.org/abs/1906.02367

    Attributes:
        sparsifier: Top-k compressor that selects the coordinates.
        quantiser: Compressor of the k kept values.
    """

    sparsifier: TopK
    quantiser: Compressor

    @property
    def lossless(self) -> bool:
        """Whether both parts are lossless."""
        return self.sparsifier.lossless and self.quantiser.lossless

    def noise_size(self, size: int) -> int:
        return self.quantiser.noise_size(self.sparsifier.kept(size))

    def encode(self, v: Tensor, state: Tree, noise: Tensor) -> tuple[SparseCodes, Tree]:
        if type(self.sparsifier) is TopK and self.noise_size(len(v)):
            # The order of the kept values decides which noise each of them gets.
            sparse = _select_top_k_reproducibly(v, self.sparsifier.kept(len(v)))
        else:
            sparse, _ = self.sparsifier.encode(v, (), noise)
        codes, _ = self.quantiser.encode(sparse.values, (), noise)
        return SparseCodes(codes, sparse.indices), state

    def decode(self, message: SparseCodes, noise: Tensor, size: int) -> Tensor:
        k = self.sparsifier.kept(size)
        values = self.quantiser.decode(message.codes, noise, k) / (1 + self.quantiser.variance(k))
        return self.sparsifier.decode(Sparse(values, message.indices), noise, size)

    def layout(self, size: int) -> SparseCodes:
        sparse = self.sparsifier.layout(size)
        codes = self.quantiser.layout(self.sparsifier.kept(size))
        return SparseCodes(codes, sparse.indices)


def _select_top_k_by_scores(v: Tensor, scores: Tensor, k: int) -> Sparse:
    """Return the values and indices of the k entries of v [P] whose `abs(scores)` is largest."""
    # For k << P, torch returns descending order; `find_top_indices` does too, and is much faster.
    # They differ only in the order of ties, which torch does not specify.
    if is_long_cpu_vector(v) and 64 * k <= v.shape[0]:
        indices = find_top_indices(torch.abs, scores, k)
    else:
        indices = scores.abs().topk(k, sorted=False).indices
    return Sparse(v.gather(0, indices), indices)


def _select_top_k_reproducibly(v: Tensor, k: int) -> Sparse:
    """Return the k largest-magnitude entries of v with their indices, breaking ties reproducibly.

    The entries are in the order of `torch.topk(sorted=False)`, which depends on the device. For
    float64, the selection runs on the CPU, so that all devices give the same result. Other dtypes
    are selected on their own device, since their rounding errors change the order anyway.
    """
    ranked = compute_tie_broken_scores(v, k, stabilize_order=True)
    if v.is_cpu or v.dtype != torch.float64:
        return _select_top_k_by_scores(v, ranked, k)
    indices = ranked.abs().cpu().topk(k, sorted=False).indices.to(v.device)
    return Sparse(v.gather(0, indices), indices)


def compute_tie_broken_scores(v: Tensor, k: int, stabilize_order: bool = False) -> Tensor:
    """Return scores for top-k by magnitude: v, with near-ties adjusted to favor the lower index.

    Entries that are mathematically equal, such as the updates of weights with equal inputs, differ
    by rounding, so runtimes would select different ones. In float64, entries that tie with the k-th
    largest magnitude along the last axis are therefore ranked by position. Other dtypes cannot tell
    a tie from a small difference, and are returned unchanged.

    `stabilize_order` also breaks the ties that decide the order of `topk`, which takes longer.

    >>> v = torch.tensor([0.3, 5.0, -0.1 - 0.2], dtype=torch.float64)
    >>> v.abs().topk(2).indices.tolist()
    [1, 2]
    >>> compute_tie_broken_scores(v, 2).abs().topk(2).indices.tolist()
    [1, 0]
    """
    if v.dtype != torch.float64:
        return v
    if stabilize_order:
        # Unless k is small, that order depends on all entries.
        k = k if 64 * k <= v.shape[-1] else v.shape[-1]
        top = v.abs().topk(k).values.flip(-1)
        nearest = torch.searchsorted(top, (v.abs() * (1 - _TIE_TOLERANCE)).contiguous())
        bound = top.gather(-1, nearest.clamp_max(k - 1))
    else:
        bound = v.abs().topk(k, sorted=False).values.amin(-1, keepdim=True)
    is_tied = (v.abs() - bound).abs() < _TIE_TOLERANCE * bound
    tie_ranks = is_tied.cumsum(-1, dtype=v.dtype)
    lowered = bound * (1 - _TIE_TOLERANCE * tie_ranks / (tie_ranks[..., -1:] + 1))
    return torch.where(is_tied, lowered, v)


def find_top_indices(key: SortKey, v: Tensor, k: int) -> Tensor:
    """Return the indices [k] of the k largest entries of the vector `key(v)`, largest first.

    `key` is elementwise. Ties are in order of position; NaN is larger than all numbers. For a long
    vector on a CPU, the remaining entries are not sorted.

    >>> find_top_indices(torch.abs, torch.tensor([1.0, -3.0, 0.0, 3.0]), 3)
    tensor([1, 3, 0])
    """
    return _TopIndices.apply(key, v, k)  # type: ignore[return-value]


class _TopIndices(torch.autograd.Function):
    """Finds the indices of the k largest entries of `key(v)` along the last axis, also under vmap.

    Long rows are first narrowed to a data-dependent number of candidates, which vmap cannot batch.
    The class is an `autograd.Function` only to define its own vmap rule.
    """

    @staticmethod
    def forward(key: SortKey, v: Tensor, k: int) -> Tensor:  # type: ignore[override]
        if v.shape[-1] <= MAX_FULL_SORT_SIZE:
            return torch.argsort(key(v), dim=-1, descending=True, stable=True)[..., :k]
        rows = v.reshape(-1, v.shape[-1])
        out = v.new_empty((len(rows), k), dtype=torch.int64)

        def select_in_row(row: int) -> None:
            out[row] = torch.from_numpy(_find_top_in_row(key, rows[row], k))

        run_in_threads(select_in_row, range(len(rows)), v.numel())
        return out.reshape(*v.shape[:-1], k)

    @staticmethod
    def setup_context(ctx: Any, inputs: Any, output: Any) -> None:
        """Do nothing: positions have no gradient."""

    @staticmethod
    def vmap(info: Any, in_dims: Any, key: SortKey, v: Tensor, k: int):  # type: ignore[override]
        return _TopIndices.apply(key, v.movedim(in_dims[1], 0), k), 0


def _find_top_in_row(key: SortKey, row: Tensor, k: int) -> NDArray[np.int64]:
    """Return the indices of the k largest entries of the vector `key(row)`, largest first.

    For speed, only entries that reach a lower bound on the k-th largest are sorted.
    """
    size = row.shape[0]
    # Use at least k groups, small enough that few contain two of the top k.
    group_size = max(1, min(16, size // (2 * k)))
    width = size // group_size
    table = row[: group_size * width].view(group_size, width)
    blocks = table.split(max(1, BLOCK_SIZE // group_size), dim=1)
    maxima = np.concatenate([key(block).amax(0).numpy() for block in blocks])
    # At least k scalars reach the k-th largest group maximum, all of them in these groups.
    bound = np.partition(maxima, width - k)[width - k]
    # Not >=, which would drop NaN.
    columns = np.flatnonzero(~(maxima < bound))
    members = (np.arange(group_size)[:, None] * width + columns).reshape(-1)
    candidates = np.concatenate([members, np.arange(group_size * width, size)])
    values = key(row[torch.from_numpy(candidates)]).numpy()
    # Reversed twice: a stable sort in descending order.
    candidates = candidates[~(values < bound)][::-1]
    values = values[~(values < bound)][::-1]
    return candidates[np.argsort(values, kind="stable")[::-1][:k]]
