"""Compressors that treat each layer as a matrix: top-k or a DCT by chunk, and low rank."""

from dataclasses import dataclass, replace
from math import pi, prod
from typing import NamedTuple, Self

import torch
from torch import Tensor

from fedlocal.slots.compress.base import Compressor, Dense, Field, Identity
from fedlocal.slots.compress.feedback import has_error_feedback
from fedlocal.slots.compress.sparse import QuantisedTopK, Sparse, TopK, compute_tie_broken_scores
from fedlocal.slots.compress.wrappers import CompressorWrapper
from fedlocal.utils.checks import check_integer
from fedlocal.utils.spelling import accept_american_field_names
from fedlocal.vectors.trees import ParamSpec, Tree

Shapes = tuple[tuple[int, ...], ...]

# Rounding error of a zero after the DCT and its inverse, in ULPs of the chunk's largest value.
ROUNDING_ULPS = 32


class Tiling(NamedTuple):
    """The division of a matrix into equally large rectangular chunks.

    Attributes:
        down: Number of chunks from top to bottom.
        height: Number of rows in a chunk.
        across: Number of chunks from left to right.
        width: Number of columns in a chunk.
    """

    down: int
    height: int
    across: int
    width: int

    def split_matrix(self, v: Tensor) -> Tensor:
        """Return the chunks [n, height, width] of the flattened matrix."""
        return v.reshape(self).transpose(1, 2).reshape(-1, self.height, self.width)

    def join_chunks(self, chunks: Tensor) -> Tensor:
        """Reassemble the chunks [n, height, width] into the flattened matrix."""
        grid = chunks.reshape(self.down, self.across, self.height, self.width)
        return grid.transpose(1, 2).flatten()


def _compute_tilings(shapes: Shapes, max_side: int, size: int) -> list[Tiling]:
    """Divide each layer into the largest equal chunks whose sides are at most `max_side`.

    `shapes` are the layers' shapes, and `size` is their expected total number of scalars. A layer
    is treated as a matrix with its first dimension as rows; a vector is one column.

    >>> _compute_tilings(((128, 65),), 64, 128 * 65)
    [Tiling(down=2, height=64, across=5, width=13)]
    """
    if size != (total_size := sum(map(prod, shapes))):
        raise ValueError(
            f"chunks are cut from layers of {total_size} scalars in all, got a vector of {size};"
            " chunking already works layer by layer, so leave PerLayer out (per_layer=false)"
        )
    return [
        Tiling(*_divide_evenly(prod(s[:1]), max_side), *_divide_evenly(prod(s[1:]), max_side))
        for s in shapes
    ]


def _divide_evenly(total_length: int, max_length: int) -> tuple[int, int]:
    """Divide `total_length` into equal parts of at most `max_length`; return (count, length)."""
    part = next(n for n in range(min(total_length, max_length), 0, -1) if total_length % n == 0)
    return total_length // part, part


def _split_layers(v: Tensor, shapes: Shapes) -> tuple[Tensor, ...]:
    """Split a flat vector into one flat tensor per layer."""
    return v.split([prod(shape) for shape in shapes])


@dataclass(frozen=True, kw_only=True)
class _PerChunkTopK(TopK):
    """Top-k within each chunk of one layer; indices are relative to the chunk.

    Attributes:
        tiling: Division of the layer into chunks.
        k: Number of values that are kept per chunk.
    """

    tiling: Tiling
    k: int

    @property
    def _chunk_size(self) -> int:
        """Number of scalars in one chunk."""
        return self.tiling.height * self.tiling.width

    def kept(self, size: int) -> int:
        return size // self._chunk_size * self.k

    def encode(self, v: Tensor, state: Tree, noise: Tensor) -> tuple[Sparse, Tree]:
        chunks = self.tiling.split_matrix(v).flatten(1)
        scores = compute_tie_broken_scores(chunks, self.k).abs()
        indices = torch.topk(scores, self.k, sorted=False).indices
        return Sparse(chunks.gather(1, indices).flatten(), indices.flatten()), state

    def decode(self, message: Sparse, noise: Tensor, size: int) -> Tensor:
        values, indices = (part.reshape(-1, self.k) for part in message)
        zeros = values.new_zeros(len(values), self._chunk_size)
        return self.tiling.join_chunks(zeros.scatter(1, indices, values))

    def layout(self, size: int) -> Sparse:
        kept = self.kept(size)
        bits = max(1, (self._chunk_size - 1).bit_length())
        return Sparse(Field(kept), Field(kept, bits, self._chunk_size))  # type: ignore[arg-type]


@accept_american_field_names
@dataclass(frozen=True)
class ChunkedTopK(Compressor):
    """Top-k sparsification within each rectangular chunk of each layer's matrix.

    Indices are relative to their chunk, so an index takes only 12 bits in a chunk of 64 x 64.

    Reference: Sarfi et al. SparseLoCo. 2025. https://arxiv.org/abs/2508.15706

    Attributes:
        ratio: Fraction of each chunk that is kept, rounded up.
        k: Number of values that are kept per chunk, whatever its size; use instead of `ratio`.
        chunk: Maximum side length of a chunk. A chunk's side divides the side of its layer.
        quantiser: Compressor of the kept values of each layer, as in `QuantisedTopK`.
        shapes: Shapes of the layers; set by `bind`.
    """

    ratio: float | None = None
    k: int | None = None
    chunk: int = 64
    quantiser: Compressor = Identity()
    shapes: Shapes = ()

    def __post_init__(self) -> None:
        """Raise ValueError for a value outside its range, or unless one of ratio and k is given."""
        if (self.ratio is None) == (self.k is None):
            raise ValueError(
                f"give one of ratio and k, got {self.ratio} and {self.k}; the other is null (None)"
            )
        if self.k is not None:
            check_integer("k", self.k, 1, "; DeMo keeps 32 values per chunk")
        check_integer("chunk", self.chunk, 1, "; the papers use 64")
        self._count_kept(1)

    @property
    def lossless(self) -> bool:
        """Whether even the largest chunk is kept entirely, and the quantizer is lossless."""
        return self._count_kept(self.chunk**2) == self.chunk**2 and self.quantiser.lossless

    def bind(self, spec: ParamSpec) -> Self:
        return replace(self, shapes=spec.shapes)

    def noise_size(self, size: int) -> int:
        return sum(link.noise_size(n) for link, n in self.build_layer_compressors(size))

    def encode(self, v: Tensor, state: Tree, noise: Tensor) -> tuple[Tree, Tree]:
        links = self._assign_layer_noise(noise, v.shape[0])
        parts = zip(links, _split_layers(v, self.shapes), strict=True)
        messages = tuple(link.encode(part, (), uniforms)[0] for (link, _, uniforms), part in parts)
        return messages, state

    def decode(self, message: Tree, noise: Tensor, size: int) -> Tensor:
        parts = zip(self._assign_layer_noise(noise, size), message, strict=True)
        return torch.cat([link.decode(part, uniforms, n) for (link, n, uniforms), part in parts])

    def layout(self, size: int) -> Tree:
        return tuple(link.layout(n) for link, n in self.build_layer_compressors(size))

    def _count_kept(self, area: int) -> int:
        """Return the number of values kept in a chunk of `area` scalars."""
        return min(self.k or area, area) if self.ratio is None else TopK(self.ratio).kept(area)

    def build_layer_compressors(self, size: int) -> list[tuple[Compressor, int]]:
        """Return the pair (compressor, number of scalars) for each layer."""
        tilings = _compute_tilings(self.shapes, self.chunk, size)
        sparsifiers = [
            _PerChunkTopK(tiling=one, k=self._count_kept(one.height * one.width)) for one in tilings
        ]
        return [(QuantisedTopK(one, self.quantiser), prod(one.tiling)) for one in sparsifiers]

    def _assign_layer_noise(self, noise: Tensor, size: int) -> list[tuple[Compressor, int, Tensor]]:
        """Return each layer's compressor, number of scalars and slice of the noise."""
        links = self.build_layer_compressors(size)
        parts = noise.split([link.noise_size(n) for link, n in links])
        return [(link, n, uniforms) for (link, n), uniforms in zip(links, parts, strict=True)]


@dataclass(frozen=True)
class DCT(CompressorWrapper):
    """A wrapper that compresses the discrete cosine transform of a vector instead of its values.

    Each layer's matrix is cut into equal rectangular chunks, and each chunk is replaced by its
    orthonormal 2-D DCT-II. A value that is 0 up to the rounding error of the transforms is decoded
    as exactly 0, so that it has no sign.

    Reference: Peng et al. DeMo. 2024. https://arxiv.org/abs/2411.19870

    Attributes:
        compressor: Compressor of the coefficients. Error feedback must wrap the `DCT` instead of
            this compressor.
        chunk: Maximum side length of a chunk.
        shapes: Shapes of the layers; set by `bind`.
    """

    chunk: int = 64
    shapes: Shapes = ()

    def __post_init__(self) -> None:
        check_integer("chunk", self.chunk, 1, "; the paper uses 64")
        if has_error_feedback(self.compressor):
            raise ValueError(
                f"DCT cannot wrap {self.compressor}; put error feedback around the DCT"
            )

    def bind(self, spec: ParamSpec) -> Self:
        return replace(super().bind(spec), shapes=spec.shapes)

    def variance(self, size: int) -> float:
        return self.compressor.variance(size)

    def encode(self, v: Tensor, state: Tree, noise: Tensor) -> tuple[Tree, Tree]:
        coefficients = [
            tiling.join_chunks(left.T @ chunks @ right)
            for tiling, left, chunks, right in self._split_with_bases(v)
        ]
        return self.compressor.encode(torch.cat(coefficients), state, noise)

    def decode(self, message: Tree, noise: Tensor, size: int) -> Tensor:
        return self.invert(self.compressor.decode(message, noise, size))

    def recover_coefficients(self, decoded: Tensor) -> Tensor:
        """Transform a vector [P] from `decode` back into the DCT coefficients that were sent.

        Coefficients within rounding error of 0 become exactly 0, which marks those not sent.
        """
        layers = []
        for tiling, left, chunks, right in self._split_with_bases(decoded):
            spectra = left.T @ chunks @ right
            tolerance = ROUNDING_ULPS * torch.finfo(spectra.dtype).eps
            rounding = tolerance * spectra.norm(dim=(1, 2), keepdim=True)
            layers.append(tiling.join_chunks(torch.where(spectra.abs() < rounding, 0.0, spectra)))
        return torch.cat(layers)

    def invert(self, coefficients: Tensor) -> Tensor:
        """Apply the inverse DCT to each chunk of the coefficients [P]; return a vector [P]."""
        layers = [
            tiling.join_chunks(_zero_rounding_errors(left @ spectra @ right.T))
            for tiling, left, spectra, right in self._split_with_bases(coefficients)
        ]
        return torch.cat(layers)

    def _split_with_bases(self, v: Tensor) -> list[tuple[Tiling, Tensor, Tensor, Tensor]]:
        """Return (tiling, left DCT basis, chunks, right DCT basis) for each layer."""
        tilings = _compute_tilings(self.shapes, self.chunk, len(v))
        pairs = zip(tilings, _split_layers(v, self.shapes), strict=True)
        return [
            (t, _build_dct_basis(t.height, v), t.split_matrix(part), _build_dct_basis(t.width, v))
            for t, part in pairs
        ]


def _build_dct_basis(points: int, like: Tensor) -> Tensor:
    """Return the orthonormal DCT basis vectors as columns, [points, points]."""
    # Reduce the angles modulo 2 pi first: large angles would lose two digits.
    steps = torch.outer(2 * torch.arange(points) + 1, torch.arange(points)) % (4 * points)
    basis = torch.cos(pi / (2 * points) * steps.double())
    return (basis / basis.norm(dim=0)).to(like.dtype).to(like.device)


def _zero_rounding_errors(chunks: Tensor) -> Tensor:
    """Return the chunks [n, height, width] with entries as small as rounding errors set to 0."""
    magnitudes = chunks.abs()
    rounding = ROUNDING_ULPS * torch.finfo(chunks.dtype).eps * magnitudes.amax((1, 2), keepdim=True)
    return torch.where(magnitudes < rounding, 0.0, chunks)


class Factors(NamedTuple):
    """PowerSGD's message for one layer: the rank-r approximation `left @ right.T` of M [n, m].

    Attributes:
        left: A matrix [n, r] with orthonormal columns, flattened row by row.
        right: The matrix `M.T @ left` [m, r], flattened row by row.
    """

    left: Tensor
    right: Tensor


@dataclass(frozen=True)
class PowerSGD(Compressor):
    """Low-rank compression of every layer by one step of power iteration.

    A layer is a matrix [n, m] with n its first dimension; layers of one dimension are sent in
    full. The message is P = orth(M Q) and M^T P, which decode to P P^T M. Q of the next message is
    orth(M^T P), so the iteration continues from message to message. The compressor is biased: use
    it in `ErrorFeedback`.

    Differences from the paper: there all workers share one Q, average M Q and then M^T P, and so
    compress their mean. Here every client compresses its own vector with its own Q, in one message
    instead of two. Q starts from cosines instead of random numbers. Columns that are linearly
    dependent up to rounding are replaced by cosines as well, so that P contains no rounding noise
    and a lost rank is recovered.

    Reference: Vogels, Karimireddy, Jaggi. PowerSGD. 2019. https://arxiv.org/abs/1905.13727

    Attributes:
        rank: Rank of each layer's approximation; a layer [n, m] uses at most min(n, m).
        shapes: Shapes of the layers; set by `bind`.
    """

    rank: int = 2
    shapes: tuple[tuple[int, ...], ...] = ()

    def __post_init__(self) -> None:
        if self.rank != int(self.rank) or self.rank < 1:
            raise ValueError(f"rank must be a whole number >= 1, got {self.rank}; 2 is usual")

    def bind(self, spec: ParamSpec) -> PowerSGD:
        return replace(self, shapes=spec.shapes)

    def init(self, x: Tensor) -> tuple[Tree, ...]:
        return tuple(
            _orthonormalize(
                _build_cosine_basis(prod(shape) // shape[0], self._choose_rank(shape), x)
            )
            if len(shape) > 1
            else ()
            for shape in self._check_size(x.shape[0])
        )

    def encode(self, v: Tensor, state: Tree, noise: Tensor) -> tuple[Tree, Tree]:
        layers = _split_layers(v, self._check_size(v.shape[0]))
        pairs = [
            _factorize_matrix(part.reshape(shape[0], -1), query)
            if len(shape) > 1
            else (Dense(part), query)
            for part, shape, query in zip(layers, self.shapes, state, strict=True)
        ]
        return tuple(message for message, _ in pairs), tuple(query for _, query in pairs)

    def decode(self, message: Tree, noise: Tensor, size: int) -> Tensor:
        layers = []
        for part, shape in zip(message, self.shapes, strict=True):
            if isinstance(part, Dense):
                layers.append(part.values)
            else:
                left, right = (factor.reshape(-1, self._choose_rank(shape)) for factor in part)
                layers.append((left @ right.T).reshape(-1))
        return torch.cat(layers)

    def layout(self, size: int) -> Tree:
        layouts = []
        for shape in self._check_size(size):
            if len(shape) < 2:
                layouts.append(Dense(Field(prod(shape))))  # type: ignore[arg-type]
            else:
                rank = self._choose_rank(shape)
                layouts.append(Factors(Field(rank * shape[0]), Field(rank * prod(shape[1:]))))  # type: ignore[arg-type]
        return tuple(layouts)

    def _choose_rank(self, shape: tuple[int, ...]) -> int:
        """Return the rank used for a layer, or 0 if the layer is sent uncompressed."""
        return min(self.rank, shape[0], prod(shape[1:])) if len(shape) > 1 else 0

    def _check_size(self, size: int) -> tuple[tuple[int, ...], ...]:
        """Return the layers' shapes; raise ValueError unless they total `size` scalars."""
        total = sum(prod(shape) for shape in self.shapes)
        if size != total:
            raise ValueError(
                f"PowerSGD knows layers of {total} scalars in all, got a vector of {size}; it"
                " already works layer by layer, so do not wrap it in PerLayer (per_layer=false)"
            )
        return self.shapes


def _factorize_matrix(matrix: Tensor, start_basis: Tensor) -> tuple[Factors, Tensor]:
    """Approximate a matrix [n, m] with rank r by one step of power iteration, as in PowerSGD.

    The iteration starts from the orthonormal `start_basis` [m, r]. The result has the two factors,
    and the basis for the next message.
    """
    # Scale to unit size: float32 cannot hold the square of 1e20 or 1e-23.
    largest = torch.maximum(matrix.amax(), -matrix.amin()).abs()
    scale = torch.where(largest > 0, largest, 1.0)
    unit = matrix / scale
    left = _orthonormalize(unit @ start_basis)
    right = unit.T @ left
    # The orthonormal basis spans the same space as M^T P, so the next P is the same.
    return Factors(left.reshape(-1), scale * right.reshape(-1)), _orthonormalize(right)


def _orthonormalize(columns: Tensor) -> Tensor:
    """Orthonormalize the columns of a matrix [n, r], n >= r, by QR decomposition.

    Columns that are linearly dependent up to rounding are first replaced by DCT basis vectors, so
    that the result does not depend on rounding errors.
    """
    sizes = torch.linalg.qr(columns, mode="r").R.diagonal().abs()
    dependent = sizes <= torch.finfo(columns.dtype).eps ** 0.75 * sizes.amax()
    cosines = _build_cosine_basis(columns.shape[0], columns.shape[1], columns)
    spanning = torch.where(dependent, cosines, columns)
    return torch.linalg.qr(spanning).Q


def _build_cosine_basis(rows: int, columns: int, like: Tensor) -> Tensor:
    """Return the first `columns` DCT basis vectors of length `rows`, without normalization."""
    points = torch.arange(rows, dtype=like.dtype, device=like.device) + 0.5
    frequencies = torch.arange(columns, dtype=like.dtype, device=like.device)
    return torch.cos(pi / rows * points.unsqueeze(1) * frequencies)
