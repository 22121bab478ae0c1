"""Bit packing: integers of a few bits each as bytes without gaps.

The byte order is little endian, with the lowest bit first.
"""

from collections.abc import Iterator
from functools import cache
from math import gcd
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

# Integers per block, so that a block stays in a core's cache.
BLOCK = 1 << 15

Words = NDArray[np.uint64]


def find_unpackable_value(values: NDArray[Any], bits: int) -> float | None:
    """Return a value that `bits` bits cannot hold; None if packing keeps all values [n].

    The bits hold the whole numbers from 0 to 2**bits - 1. They also hold any integer of a type that
    is no wider, such as int8 in 8 bits, since the receiver casts to the sender's type.

    >>> [find_unpackable_value(np.array(x), bits=2) for x in ([0, 3], [1, -1], [4], [0.5])]
    [None, -1, 4, 0.5]
    """
    if values.dtype.kind == "f":
        # In float64, since a narrow type may not hold the bound.
        values = values.astype(np.float64)
        fits = (values >= 0) & (values < 2.0**bits) & (values == np.floor(values))
        return None if fits.all() else values[~fits][0].item()
    if 8 * values.itemsize <= bits or values.size == 0:
        return None
    # Without its sign a negative integer is large, so one pass finds both kinds.
    unsigned = values.view(f"u{values.itemsize}")
    return values[unsigned.argmax()].item() if int(unsigned.max()) >> bits else None


def pack_bits(values: NDArray[np.int64], bits: int) -> NDArray[np.uint8]:
    """Pack n integers into ceil(n * bits / 8) bytes, with `bits` bits (1 to 63) per integer.

    The least significant bit comes first. Higher bits of an integer are discarded;
    `find_unpackable_value` tells whether that would change one.

    >>> pack_bits(np.array([1, 2, 3]), bits=4).tolist()
    [33, 3]
    """
    layout = _compute_packing_layout(bits)
    groups = -(-len(values) // layout.integers)
    packed = np.zeros((groups, layout.words), "<u8")
    for first, last in _iter_block_ranges(groups, layout):
        # Higher bits, of the codes of NaN, are cut off: they must not reach other integers.
        part = values[first * layout.integers : last * layout.integers].astype(layout.dtype)
        if len(part) % layout.integers:
            part = np.pad(part, (0, -len(part) % layout.integers))
        joined = _pack_lanes(part.view("<u8"), layout.lane, bits)
        # Concatenate each group's fields of `width` bits. A field may span two words.
        # `fields` is [groups in the block, fields per group].
        fields = joined.reshape(last - first, -1)
        for place in range(fields.shape[1]):
            word, shift = divmod(place * layout.width, 64)
            packed[first:last, word] |= fields[:, place] << np.uint64(shift)
            if shift + layout.width > 64:
                packed[first:last, word + 1] |= fields[:, place] >> np.uint64(64 - shift)
    return packed.reshape(-1).view(np.uint8)[: -(-len(values) * bits // 8)]


def unpack_bits(data: bytes, bits: int, length: int) -> NDArray[np.int64]:
    """Decode `length` unsigned integers of `bits` bits each; the inverse of `pack_bits`.

    >>> unpack_bits(bytes([33, 3]), bits=4, length=3).tolist()
    [1, 2, 3]
    """
    layout = _compute_packing_layout(bits)
    groups = -(-length // layout.integers)
    whole = data.ljust(8 * groups * layout.words, b"\0")
    packed = np.frombuffer(whole, "<u8").reshape(groups, layout.words)
    values = np.empty(groups * layout.integers, np.int64)
    for first, last in _iter_block_ranges(groups, layout):
        # Split each group's words into fields of `width` bits, with one uint64 per field.
        fields = np.empty((last - first, layout.integers * layout.lane // 64), np.uint64)
        for place in range(fields.shape[1]):
            word, shift = divmod(place * layout.width, 64)
            number = packed[first:last, word] >> np.uint64(shift)
            if shift + layout.width > 64:
                number |= packed[first:last, word + 1] << np.uint64(64 - shift)
            np.bitwise_and(number, _make_lane_mask(layout.width, 64), out=fields[:, place])
        lanes = _unpack_lanes(fields.reshape(-1), layout.lane, bits)
        values[first * layout.integers : last * layout.integers] = lanes.view(layout.dtype)
    return values[:length]


class _BitPackingLayout(NamedTuple):
    """The sizes that are needed to bit-pack small integers into 64-bit words without gaps.

    Before packing, each integer occupies a lane: an 8, 16, 32 or 64-bit field of a word. For
    example, 3-bit integers have lane=8 and width=24, and a group of 64 integers fills 3 words.

    Attributes:
        lane: Bits of the smallest unsigned type that holds one unpacked integer.
        width: Bits that the integers of one unpacked word take after packing.
        integers: Size of the smallest group of integers that fills a whole number of words.
        words: Number of words that such a group fills.
    """

    lane: int
    width: int
    integers: int
    words: int

    @property
    def dtype(self) -> str:
        """Unsigned integer type of a lane."""
        return f"<u{self.lane // 8}"


def _compute_packing_layout(bits: int) -> _BitPackingLayout:
    """Return how integers of `bits` bits are packed into 64-bit words."""
    lane = max(8, 1 << (bits - 1).bit_length())
    width = 64 // lane * bits
    common = gcd(width, 64)
    return _BitPackingLayout(lane, width, 64 // lane * (64 // common), width // common)


def _iter_block_ranges(num_groups: int, layout: _BitPackingLayout) -> Iterator[tuple[int, int]]:
    """Return the half-open ranges of groups of integers that fit in the CPU cache together."""
    step = BLOCK // layout.integers
    return ((first, min(first + step, num_groups)) for first in range(0, num_groups, step))


@cache
def _make_lane_mask(value_bits: int, lane_bits: int) -> np.uint64:
    """Return a 64-bit mask with the lowest `value_bits` bits set in every `lane_bits`-bit field.

    For example, 4 bits in fields of 16 give 0x000F000F000F000F.
    """
    return np.uint64(sum(((1 << value_bits) - 1) << start for start in range(0, 64, lane_bits)))


def _pack_lanes(words: Words, lane_bits: int, value_bits: int) -> Words:
    """Move the small integers within each 64-bit word together at the word's low end.

    Each integer has a lane of 8, 16, 32 or 64 bits, of which the lowest `value_bits` are kept.
    Neighboring lanes are joined in pairs, then in fours, then in eights, until no gap remains.
    """
    words = words & _make_lane_mask(value_bits, lane_bits)
    while lane_bits < 64:
        mask = _make_lane_mask(value_bits, 2 * lane_bits)
        upper = (words >> np.uint64(lane_bits - value_bits)) & (mask << np.uint64(value_bits))
        words = (words & mask) | upper
        lane_bits = 2 * lane_bits
        value_bits = 2 * value_bits
    return words


def _unpack_lanes(words: Words, lane_bits: int, value_bits: int) -> Words:
    """Spread the integers of each word out into zero-padded lanes; the inverse of `_pack_lanes`."""
    if lane_bits == 64:
        return words
    words = _unpack_lanes(words, 2 * lane_bits, 2 * value_bits)
    mask = _make_lane_mask(value_bits, 2 * lane_bits)
    upper = words & (mask << np.uint64(value_bits))
    return (words & mask) | (upper << np.uint64(lane_bits - value_bits))
