"""Random numbers as a function of a key, the number of the call and the element."""

import math

import torch
from torch import Tensor

# The increment of splitmix64, 2^64 divided by the golden ratio, as a signed int64.
GOLDEN = 0x9E3779B97F4A7C15 - (1 << 64)
Shape = tuple[int, ...]


class KeyedStream:
    """Counter-based random generator: numbers depend only on a seed, the call and the element.

    The key is used only in integer tensor operations, because `torch.vmap` batches it over clients.

    Args:
        key: The seed, a scalar int64 tensor.
        second_key: 64 further bits of a seed that must not be guessed; 0 is the same as None.
    """

    def __init__(self, key: Tensor, second_key: Tensor | None = None) -> None:
        self._key = key
        self._second_key = second_key
        self._calls = 0

    def draw_bits(self, shape: Shape) -> Tensor:
        """Draw pseudo-random integers in [0, 2^53), int64 [*shape].

        Reference: Steele, Lea, Flood. Fast splittable pseudorandom number generators. 2014.
        https://doi.org/10.1145/2660193.2660195
        """
        self._calls += 1
        index = self._index_elements(shape)
        stream = mix_bits(self._key + wrap_to_int64(self._calls * GOLDEN))
        bits = mix_bits(stream + (index + 1) * GOLDEN)
        if self._second_key is not None:
            bits = torch.where(self._second_key == 0, bits, mix_bits(bits ^ self._second_key))
        return _shift_right_unsigned(bits, 11)

    def uniform(self, shape: Shape, dtype: torch.dtype) -> Tensor:
        """Draw uniforms in [0, 1), [*shape], of 53 random bits in float64, 24 in other dtypes."""
        bits = self.draw_bits(shape)
        if dtype == torch.float64:
            return bits.to(dtype) * 2.0**-53
        drawn = (bits >> 29).to(torch.float32) * 2.0**-24
        if dtype == torch.float32:
            return drawn
        # Half precision would round the values just below 1 up to 1.
        return drawn.to(dtype).clamp(max=1 - torch.finfo(dtype).eps / 2)

    def normal(self, shape: Shape, dtype: torch.dtype) -> Tensor:
        """Draw standard normals, [*shape], by the transform of Box and Muller."""
        sampling_dtype = choose_sampling_dtype(dtype)
        radius = torch.sqrt(-2 * torch.log1p(-self.uniform(shape, sampling_dtype)))
        return (radius * torch.cos(2 * math.pi * self.uniform(shape, sampling_dtype))).to(dtype)

    def draw_keep_mask(self, like: Tensor, p: float, shape: Shape) -> Tensor:
        """Draw a mask that is 0 with probability p and else 1, [*shape], in the dtype of `like`."""
        return (self.uniform(shape, torch.float32) >= p).to(like.dtype)

    def make_per_client_zeros(self, t: Tensor) -> Tensor:
        """Return zeros like `t`, to be filled in place, that vmap treats as one per client."""
        if t.requires_grad and not t.numel():
            # The placeholder of checkpointing in torch 2.11, which must keep `requires_grad`.
            return t
        return torch.zeros_like(t) + (self._key & 0).to(t.dtype).to(t.device)

    def _index_elements(self, shape: Shape) -> Tensor:
        """Return the flat index of each element of a draw, int64 [*shape]."""
        return torch.arange(math.prod(shape), device=self._key.device).reshape(shape)


class TrimmedStream(KeyedStream):
    """Random generator whose numbers do not change when padding is trimmed from sequences.

    Each remaining position gets the number that it would get at full length, so trimming does not
    change dropout masks.

    Any axis whose size is a multiple of `length` is taken for a sequence axis, possibly merged with
    the batch axis. Callers ensure that `length` divides neither the batch size nor a size of the
    model. Being prime, it then divides no product of them either.

    Args:
        key: The seed, a scalar int64 tensor.
        length: Length of the trimmed sequences, a prime.
        context: Length of the untrimmed sequences.

    >>> key = torch.tensor(1)
    >>> trimmed = TrimmedStream(key, 3, 8).draw_bits((2, 3, 4))
    >>> torch.equal(trimmed, KeyedStream(key).draw_bits((2, 8, 4))[:, :3])
    True
    """

    def __init__(self, key: Tensor, length: int, context: int) -> None:
        super().__init__(key)
        self._length = length
        self._context = context

    def _index_elements(self, shape: Shape) -> Tensor:
        elements = torch.zeros((), dtype=torch.int64, device=self._key.device)
        for size in shape:
            places = torch.arange(size, device=self._key.device)
            if size % self._length == 0:
                places = places // self._length * self._context + places % self._length
                size = size // self._length * self._context
            elements = elements[..., None] * size + places
        # Without a bitwise operation, torch's compiler multiplies the sizes with GOLDEN as
        # unbounded integers, and then fails to convert them to int64.
        return elements | 0


def choose_sampling_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype in which to sample values of `dtype`: float64 for float64, else float32.

    Sampling in half precision would cut off the tails of a distribution.
    """
    return dtype if dtype == torch.float64 else torch.float32


def wrap_to_int64(value: int) -> int:
    """Wrap a Python integer into the signed 64-bit range, as an overflow would.

    >>> wrap_to_int64(2**64 + 5), wrap_to_int64(2**63)
    (5, -9223372036854775808)
    """
    return (value + 2**63) % 2**64 - 2**63


def mix_bits(z: Tensor) -> Tensor:
    """Hash each int64 element with the bit-mixing function of the SplitMix64 generator."""
    z = (z ^ _shift_right_unsigned(z, 30)) * -4658895280553007687
    z = (z ^ _shift_right_unsigned(z, 27)) * -7723592293110705685
    return z ^ _shift_right_unsigned(z, 31)


def _shift_right_unsigned(z: Tensor, by: int) -> Tensor:
    """Shift int64 elements right by `by` bits, filling in zeros (a logical shift)."""
    # Right shifts of int64 repeat the sign bit, which the mask clears.
    return (z >> by) & ((1 << (64 - by)) - 1)
