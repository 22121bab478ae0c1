"""Fixed-point numbers in two's complement, whose sums wrap around like the masks.

An array [L, n] holds n numbers of L words of 64 bits, the low word first; L is 1 or 2.
"""

import numpy as np
from numpy.typing import NDArray

from fedlocal.utils.arrays import FloatArray

Words = NDArray[np.uint64]
WORD = np.dtype("<u8")
# Bits after the binary point, for each word of a number.
FRACTION_BITS = 40


def compute_magnitude_bound(num_words: int) -> float:
    """Return the bound on the magnitude of fixed-point numbers with this many 64-bit words.

    A spare bit keeps a rounded mean of such numbers in range.

    >>> compute_magnitude_bound(1), compute_magnitude_bound(2)
    (4194304.0, 70368744177664.0)
    """
    return 2.0 ** ((64 - FRACTION_BITS) * num_words - 2)


def check_range(values: FloatArray, num_words: int) -> None:
    """Raise OverflowError unless all values are finite and fit the fixed-point format.

    `num_words` is the number of 64-bit words per value. Magnitudes must be below 2^22 for one word,
    and below 2^46 for two.
    """
    if (
        not -compute_magnitude_bound(num_words)
        < values.min(initial=0)
        <= values.max(initial=0)
        < compute_magnitude_bound(num_words)
    ):
        raise OverflowError("a number is not finite, or outside the fixed-point range")


def encode(values: FloatArray, num_words: int) -> Words:
    """Convert n floats to two's complement fixed-point numbers, a uint64 array [words, n].

    `num_words` is the number of 64-bit words per value, 1 or 2, with the low word first. The caller
    must check that the values are in range.
    """
    if num_words == 1:
        return np.rint(values * 2.0**FRACTION_BITS).astype(np.int64).view(np.uint64)[None]
    low, high = np.modf(np.abs(values) * 2.0 ** (2 * FRACTION_BITS - 64))
    return _negate_where(np.stack([np.rint(low * 2.0**64), high]).astype(np.uint64), values < 0)


def decode(numbers: Words) -> FloatArray:
    """Convert n fixed-point numbers, a uint64 array [words per number, n], back to floats [n].

    >>> [decode(encode(np.array([-1.5, 2.0**-70]), words)).tolist() for words in (1, 2)]
    [[-1.5, 0.0], [-1.5, 8.470329472543003e-22]]
    """
    if len(numbers) == 1:
        return numbers[0].view(np.int64) * 2.0**-FRACTION_BITS
    is_negative = numbers[1].view(np.int64) < 0
    low, high = _negate_where(numbers, is_negative)
    return np.where(is_negative, -1, 1) * (high * 2.0**64 + low) * 2.0 ** (-2 * FRACTION_BITS)


def add(total: Words, term: Words) -> None:
    """Add the fixed-point numbers `term` to `total` in place, wrapping around on overflow."""
    total += term
    if len(total) == 2:
        total[1] += total[0] < term[0]


def subtract(total: Words, term: Words) -> None:
    """Subtract fixed-point numbers `term` from `total` in place, wrapping around on overflow."""
    if len(total) == 2:
        total[1] -= total[0] < term[0]
    total -= term


def _negate_where(numbers: Words, where: NDArray[np.bool_]) -> Words:
    """Return n fixed-point numbers, [words, n], negated where the mask `where` [n] is True."""
    negative = np.zeros_like(numbers)
    subtract(negative, numbers)
    return np.where(where, negative, numbers)
