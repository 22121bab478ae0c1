"""Masks that select the coordinates sent in a round, equally for all clients and both links."""

from abc import ABC, abstractmethod
from dataclasses import dataclass, replace
from typing import Self

import numpy as np
import torch
from torch import Tensor

from fedlocal.slots.capabilities import SharesNoise
from fedlocal.slots.compress.base import Compressor, Identity
from fedlocal.slots.compress.sparse import RandomK
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.checks import check_integer
from fedlocal.vectors.rng import Purpose, create_generator
from fedlocal.vectors.trees import ParamSpec, Tree, is_present

# Integers below this bound are exact in float32.
FLOAT32_INTEGER_LIMIT = 1 << 24


@dataclass(frozen=True)
class Mask(ABC):
    """Base class of rules that select which k of a vector's P coordinates are sent in a round.

    Sender and receiver derive the same selection, so no indices are sent. Client-side code does not
    know the round index. It computes the selection from a key: integers that are passed at the
    start of `noise`, the compressor's tensor of shared random numbers.
    """

    @abstractmethod
    def kept(self, size: int) -> int:
        """Return k, the number of coordinates selected from a vector of `size` scalars."""

    @abstractmethod
    def key_size(self, size: int) -> int:
        """Return the number of integers that identify a mask for a vector of `size` scalars."""

    @abstractmethod
    def key(self, seed: int, round_index: int, size: int) -> IntArray:
        """Return the integers that identify a round's mask for a vector of `size` scalars."""

    @abstractmethod
    def indices(self, key: Tensor, size: int) -> Tensor:
        """Return the coordinates [k] for an int64 key; the index `size` means "no coordinate"."""

    def of_noise(self, noise: Tensor, size: int) -> Tensor:
        """Return the coordinates [k] selected by the key at the start of `noise`."""
        return self.indices(noise[: self.key_size(size)].long(), size)

    def covers(self, noise: Tensor, size: int) -> Tensor:
        """Return the boolean mask [size] that the key at the start of `noise` identifies."""
        indices = self.of_noise(noise, size)
        return _scatter_into_zeros(torch.ones_like(indices, dtype=torch.bool), indices, size)


@dataclass(frozen=True)
class Fragments(Mask):
    """Split the vector into `count` equally long fragments, and send one per round, in turn.

    The vector is cut into `count` x `stripes` pieces, which are dealt to the fragments in turn.

    Attributes:
        count: Number of fragments.
        stripes: Number of contiguous pieces in each fragment.

    >>> Fragments(2, stripes=2).indices(torch.tensor([1]), 8).tolist()
    [2, 3, 6, 7]
    """

    count: int
    stripes: int = 1

    def __post_init__(self) -> None:
        check_integer("fragments", self.count, 1)
        check_integer("stripes", self.stripes, 1)

    def kept(self, size: int) -> int:
        return self.stripes * self._compute_piece_size(size)

    def key_size(self, size: int) -> int:
        return 1

    def key(self, seed: int, round_index: int, size: int) -> IntArray:
        return np.array([round_index % self.count])

    def indices(self, key: Tensor, size: int) -> Tensor:
        piece_size = self._compute_piece_size(size)
        positions = torch.arange(self.kept(size), device=key.device)
        first_fragment = positions // piece_size * piece_size * self.count + positions % piece_size
        return (first_fragment + key * piece_size).clamp(max=size)

    def _compute_piece_size(self, size: int) -> int:
        """Return the length of one contiguous piece, rounded up."""
        return -(-size // (self.count * self.stripes))


@dataclass(frozen=True)
class RandomMask(Mask):
    """A mask of ceil(ratio P) random coordinates, redrawn in each round.

    Attributes:
        ratio: Fraction of the P coordinates that is selected, in (0, 1].
    """

    ratio: float

    def __post_init__(self) -> None:
        """Raise ValueError unless 0 < ratio <= 1."""
        self.kept(1)

    def kept(self, size: int) -> int:
        return RandomK(self.ratio).kept(size)

    def key_size(self, size: int) -> int:
        return 2 * self.kept(size)

    def key(self, seed: int, round_index: int, size: int) -> IntArray:
        rng = create_generator(seed, Purpose.MIXING, 0, round_index)
        return np.concatenate(
            np.divmod(rng.choice(size, self.kept(size), replace=False), FLOAT32_INTEGER_LIMIT)
        )

    def indices(self, key: Tensor, size: int) -> Tensor:
        high, low = key.chunk(2)
        return high * FLOAT32_INTEGER_LIMIT + low


@dataclass(frozen=True)
class Masked(Compressor, SharesNoise):
    """Compress only the coordinates in the round's mask; the others are decoded as 0.

    `Masked` must be the outermost compressor of its link. The wrapped compressor treats the
    selected coordinates as a single layer.

    Attributes:
        mask: Rule that selects the coordinates of each round.
        compressor: Compressor of the selected coordinates; must be stateless.
    """

    mask: Mask
    compressor: Compressor = Identity()

    def bind(self, spec: ParamSpec) -> Self:
        """Bind the compressor; raise ValueError if it is stateful, since the mask varies."""
        kept = self.mask.kept(spec.size)
        compressor = self.compressor.bind(ParamSpec(("masked",), ((kept,),)))
        if is_present(compressor.init(torch.zeros(kept))):
            raise ValueError(
                f"{self.compressor} remembers its last message, and {self.mask} sends other"
                " coordinates in each round; take a compressor without error feedback, such as fp4"
            )
        return replace(self, compressor=compressor)

    def shared_noise(self, seed: int, round_index: int, size: int) -> IntArray:
        return self.mask.key(seed, round_index, size)

    def noise_size(self, size: int) -> int:
        return self.mask.key_size(size) + self.compressor.noise_size(self.mask.kept(size))

    def encode(self, v: Tensor, state: Tree, noise: Tensor) -> tuple[Tree, Tree]:
        size = v.shape[0]
        part = torch.cat([v, v.new_zeros(1)]).gather(0, self.mask.of_noise(noise, size))
        return self.compressor.encode(part, state, noise[self.mask.key_size(size) :])

    def decode(self, message: Tree, noise: Tensor, size: int) -> Tensor:
        compressor_noise = noise[self.mask.key_size(size) :]
        part = self.compressor.decode(message, compressor_noise, self.mask.kept(size))
        return _scatter_into_zeros(part, self.mask.of_noise(noise, size), size)

    def layout(self, size: int) -> Tree:
        return self.compressor.layout(self.mask.kept(size))


def _scatter_into_zeros(values: Tensor, indices: Tensor, size: int) -> Tensor:
    """Scatter the values into a zero vector [size]; values with the index `size` are dropped."""
    return values.new_zeros(size + 1).scatter(0, indices, values)[:size]
