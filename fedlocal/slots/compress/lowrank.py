"""Low-rank compression: a layer's matrix as the product of two thin ones."""

from dataclasses import dataclass, replace
from math import pi, prod
from typing import NamedTuple

import torch
from torch import Tensor

from fedlocal.slots.compress.base import Compressor, Dense, Field
from fedlocal.vectors.trees import ParamSpec, Tree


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
        """Raise ValueError unless rank is a whole number >= 1."""
        if self.rank != int(self.rank) or self.rank < 1:
            raise ValueError(f"rank must be a whole number >= 1, got {self.rank}; 2 is usual")

    def bind(self, spec: ParamSpec) -> PowerSGD:
        return replace(self, shapes=spec.shapes)

    def init(self, x: Tensor) -> tuple[Tree, ...]:
        return tuple(
            _orthonormalize(
                _build_cosine_basis(part.numel() // shape[0], self._choose_rank(shape), x)
            )
            if len(shape) > 1
            else ()
            for part, shape in self._split_layers(x)
        )

    def encode(self, v: Tensor, state: Tree, noise: Tensor) -> tuple[Tree, Tree]:
        pairs = [
            _factorize_matrix(part.reshape(shape[0], -1), query)
            if len(shape) > 1
            else (Dense(part), query)
            for (part, shape), query in zip(self._split_layers(v), state, strict=True)
        ]
        return tuple(message for message, _ in pairs), tuple(query for _, query in pairs)

    def decode(self, message: Tree, noise: Tensor, size: int) -> Tensor:
        parts = zip(message, self.shapes, strict=True)
        return torch.cat(
            [_reconstruct_layer(part, self._choose_rank(shape)) for part, shape in parts]
        )

    def layout(self, size: int) -> Tree:
        return tuple(self._build_layer_layout(shape) for shape in self._check_size(size))

    def _build_layer_layout(self, shape: tuple[int, ...]) -> Tree:
        """Return the message layout of one layer."""
        if len(shape) < 2:
            return Dense(Field(prod(shape)))  # type: ignore[arg-type]
        rank = self._choose_rank(shape)
        right_size = rank * prod(shape[1:])
        return Factors(Field(rank * shape[0]), Field(right_size))  # type: ignore[arg-type]

    def _choose_rank(self, shape: tuple[int, ...]) -> int:
        """Return the rank used for a layer, or 0 if the layer is sent uncompressed."""
        return min(self.rank, shape[0], prod(shape[1:])) if len(shape) > 1 else 0

    def _split_layers(self, v: Tensor) -> list[tuple[Tensor, tuple[int, ...]]]:
        """Split v [P] into flat layers, each paired with its shape."""
        shapes = self._check_size(v.shape[0])
        parts = torch.split(v, [prod(shape) for shape in shapes])
        return list(zip(parts, shapes, strict=True))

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

    `start_basis` [m, r] is the orthonormal basis from which the iteration starts.

    Returns:
        The two low-rank factors, and the `start_basis` for the next message.
    """
    # Scale to unit size: float32 cannot hold the square of 1e20 or 1e-23.
    largest = torch.maximum(matrix.amax(), -matrix.amin()).abs()
    scale = torch.where(largest > 0, largest, 1.0)
    unit = matrix / scale
    left = _orthonormalize(unit @ start_basis)
    right = unit.T @ left
    # The orthonormal basis spans the same space as M^T P, so the next P is the same.
    return Factors(left.reshape(-1), scale * right.reshape(-1)), _orthonormalize(right)


def _reconstruct_layer(message: Factors | Dense, rank: int) -> Tensor:
    """Return one layer as a flat tensor: the product of its factors, or its uncompressed values."""
    if isinstance(message, Dense):
        return message.values
    left, right = (factor.reshape(-1, rank) for factor in message)
    return (left @ right.T).reshape(-1)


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
