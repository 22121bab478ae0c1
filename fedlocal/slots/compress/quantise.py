"""Quantizers and low-precision formats, which encode each coordinate in a few bits.

The signs and levels of a message are small unsigned integers;
`fedlocal.rounds.messages.packing` packs them to the bits that `layout` declares.
"""

from dataclasses import dataclass
from math import sqrt
from typing import ClassVar, Literal, NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from fedlocal.slots.compress.base import Compressor, Field, apply_in_blocks
from fedlocal.utils.checks import check_integer, check_number
from fedlocal.vectors.lengths import l2_norm
from fedlocal.vectors.trees import Tree


class QuantizedMessage(NamedTuple):
    """A quantized vector: an integer code per coordinate, and the scale needed to decode it.

    Attributes:
        scale: Factor of the decoded values: one for the whole vector, one per block of coordinates,
            or empty for formats without scaling.
        codes: Each coordinate's sign and quantized magnitude, in the smallest dtype that fits, [P].
    """

    scale: Tensor
    codes: Tensor


@dataclass(frozen=True)
class QSGD(Compressor):
    """The unbiased QSGD quantizer, which rounds |v_i| / |v|_2 at random to `levels` + 1 values.

    Its relative variance is omega = min(P / s^2, sqrt(P) / s) for P coordinates and s = levels.

    Reference: Alistarh et al. QSGD. 2017. https://arxiv.org/abs/1610.02132

    Attributes:
        levels: s, the number of nonzero quantization levels.

    >>> v, noise = torch.tensor([3.0, -4.0]), torch.tensor([0.5, 0.5])
    >>> message, _ = QSGD(levels=2).encode(v, (), noise)
    >>> QSGD(levels=2).decode(message, noise, size=2)
    tensor([ 2.5000, -5.0000])
    """

    levels: int = 16

    def __post_init__(self) -> None:
        if self.levels != int(self.levels) or self.levels < 1:
            raise ValueError(
                f"levels must be a whole number >= 1, got {self.levels};"
                " 16 levels take 6 bits per scalar"
            )

    def noise_size(self, size: int) -> int:
        return size

    def variance(self, size: int) -> float:
        return min(size / self.levels**2, sqrt(size) / self.levels)

    def encode(self, v: Tensor, state: Tree, noise: Tensor) -> tuple[QuantizedMessage, Tree]:
        norm = _compute_stable_norm(v).unsqueeze(0)
        return QuantizedMessage(norm, apply_in_blocks(self._encode_levels, v, noise, norm)), state

    def decode(self, message: QuantizedMessage, noise: Tensor, size: int) -> Tensor:
        return apply_in_blocks(self._decode_levels, message.codes, message.scale)

    def layout(self, size: int) -> QuantizedMessage:
        codes = Field(size, 1 + self.levels.bit_length(), 2 * self.levels + 2)
        return QuantizedMessage(Field(1), codes)  # type: ignore[arg-type]

    def _encode_levels(self, v: Tensor, noise: Tensor, norm: Tensor) -> Tensor:
        """Encode each value as twice its randomly rounded level, plus 1 if negative."""
        # At most s, as the norm is never below max |v_i|; a larger level would not fit its bits.
        exact = self.levels * (v.abs() / _to_safe_divisor(norm))
        level = torch.floor(exact)
        code = level.to(self._integer_dtype) + (noise < exact - level)
        return (2 * code + (v < 0)).to(_choose_integer_dtype(1 + self.levels.bit_length()))

    def _decode_levels(self, codes: Tensor, scale: Tensor) -> Tensor:
        """Decode levels and signs to floating-point values."""
        codes = codes.to(self._integer_dtype)
        return scale / self.levels * _apply_signs((codes >> 1).to(scale.dtype), codes)

    @property
    def _integer_dtype(self) -> torch.dtype:
        """The integer dtype for arithmetic on the codes."""
        # int32 is several times as fast; codes reach 2 levels + 1.
        return torch.int32 if self.levels < 2**30 else torch.int64


@dataclass(frozen=True)
class TernGrad(Compressor):
    """Random rounding of v_i / max|v| to -1, 0 or 1; unbiased. Two bits per scalar.

    Attributes:
        clip: Clipping bound in standard deviations, 2.5 in the paper; None does not clip. Clipping
            is biased, and the bound that `variance` returns then holds for the clipped vector.

    Differences from the paper: the standard deviation is taken about zero. About the mean it would
    be 0 for a vector of equal scalars, which would be clipped to zero in every round.

    Reference: Wen et al. TernGrad. 2017. https://arxiv.org/abs/1705.07878

    >>> v, noise = torch.tensor([1.0, -4.0, 3.0]), torch.tensor([0.5, 0.5, 0.5])
    >>> message, _ = TernGrad().encode(v, (), noise)
    >>> TernGrad().decode(message, noise, size=3)
    tensor([ 0., -4.,  4.])
    """

    clip: float | None = None
    batched_fields: ClassVar[tuple[str, ...]] = ("clip",)

    def __post_init__(self) -> None:
        if self.clip is not None:
            check_number(
                "clip", self.clip, "; the paper uses 2.5, null (None) disables it", above=0
            )

    def noise_size(self, size: int) -> int:
        return size

    def variance(self, size: int) -> float:
        # max|v| |v|_1 / |v|^2 - 1 is largest for one large and many equal smaller coordinates.
        return (sqrt(size) - 1) / 2

    def encode(self, v: Tensor, state: Tree, noise: Tensor) -> tuple[QuantizedMessage, Tree]:
        scale = _compute_max_abs(v)
        if self.clip is not None:
            scale = torch.minimum(scale, self.clip * (_compute_stable_norm(v) / sqrt(v.shape[0])))
        scale = scale.unsqueeze(0)
        return QuantizedMessage(scale, apply_in_blocks(_encode_ternary, v, noise, scale)), state

    def decode(self, message: QuantizedMessage, noise: Tensor, size: int) -> Tensor:
        return apply_in_blocks(_decode_ternary, message.codes, message.scale)

    def layout(self, size: int) -> QuantizedMessage:
        return QuantizedMessage(Field(1), Field(size, 2, 3))  # type: ignore[arg-type]


def _encode_ternary(v: Tensor, noise: Tensor, scale: Tensor) -> Tensor:
    """Round v / scale at random to 0, +1 or -1, and encode these values as 0, 1 and 2."""
    # The scale is the largest |v_i|, or the clipping bound.
    kept = noise < torch.minimum(v.abs(), scale) / _to_safe_divisor(scale)
    return kept.to(torch.uint8) * ((v < 0).to(torch.uint8) + 1)


def _decode_ternary(codes: Tensor, scale: Tensor) -> Tensor:
    """Decode the codes 0, 1 and 2 to 0, +scale and -scale."""
    codes = codes.int()
    return scale * ((codes & 1) - (codes >> 1)).to(scale.dtype)


@dataclass(frozen=True)
class ScaledSign(Compressor):
    """A one-bit quantizer that sends each coordinate's sign, and the vector's mean magnitude.

    A vector v [P] is decoded as (|v|_1 / P) sign(v) with sign(0) = 1. The compressor is
    contractive.

    Attributes:
        toss: Whether the sign of a zero is random. Error feedback corrects a fixed sign; without
            it, zeros would move in the same direction in every message.

    Reference: Karimireddy et al. Error Feedback Fixes SignSGD. 2019.
    https://arxiv.org/abs/1901.09847

    >>> v = torch.tensor([1.0, -2.0, 3.0])
    >>> message, _ = ScaledSign().encode(v, (), noise=v)
    >>> ScaledSign().decode(message, noise=v, size=3)
    tensor([ 2., -2.,  2.])
    """

    toss: bool = False

    def noise_size(self, size: int) -> int:
        return size if self.toss else 0

    def encode(self, v: Tensor, state: Tree, noise: Tensor) -> tuple[QuantizedMessage, Tree]:
        if self.toss:
            codes = apply_in_blocks(_encode_signs_randomizing_zeros, v, noise)
        else:
            codes = apply_in_blocks(_encode_signs, v)
        return QuantizedMessage(v.abs().mean().unsqueeze(0), codes), state

    def decode(self, message: QuantizedMessage, noise: Tensor, size: int) -> Tensor:
        return apply_in_blocks(_decode_signs, message.codes, message.scale)

    def layout(self, size: int) -> QuantizedMessage:
        return QuantizedMessage(Field(1), Field(size, 1))  # type: ignore[arg-type]


def _encode_signs(v: Tensor) -> Tensor:
    """Encode negative values as 1, and all others as 0."""
    return (v < 0).to(torch.uint8)


def _encode_signs_randomizing_zeros(v: Tensor, noise: Tensor) -> Tensor:
    """Encode negative values as 1, positive values as 0, and zeros as a random bit."""
    return ((v < 0) | ((v == 0) & (noise < 0.5))).to(torch.uint8)


def _decode_signs(codes: Tensor, scale: Tensor) -> Tensor:
    """Decode the codes 0 and 1 to +scale and -scale."""
    return scale * (1 - 2 * codes.to(scale.dtype))


class Exponents(NamedTuple):
    """Message of `Natural` compression: each value as a signed power of two.

    Attributes:
        codes: A 9-bit code per value, int16 [P]. The lowest bit is 1 for a negative value. The
            other eight bits hold e + 127 for the magnitude 2^e, or 0 for the magnitude zero.
    """

    codes: Tensor


@dataclass(frozen=True)
class Natural(Compressor):
    """Natural compression: round each coordinate at random to a neighboring power of two.

    The compressor is unbiased, with a relative variance of at most omega = 1/8.

    A scalar takes nine bits: a sign and an 8-bit exponent from -126 to 127. Magnitudes below
    2^-126 are rounded at random to zero or 2^-126. Magnitudes above 2^127 become 2^127, because
    float32 cannot hold 2^128.

    Reference: Horvath et al. Natural Compression. 2019. https://arxiv.org/abs/1905.10988

    >>> v, noise = torch.tensor([3.0, -3.0, 0.25]), torch.tensor([0.4, 0.6, 0.5])
    >>> message, _ = Natural().encode(v, (), noise)
    >>> Natural().decode(message, noise, size=3)
    tensor([ 4.0000, -2.0000,  0.2500])
    """

    def noise_size(self, size: int) -> int:
        return size

    def variance(self, size: int) -> float:
        return 1 / 8

    def encode(self, v: Tensor, state: Tree, noise: Tensor) -> tuple[Exponents, Tree]:
        return Exponents(apply_in_blocks(_encode_as_powers_of_two, v, noise)), state

    def decode(self, message: Exponents, noise: Tensor, size: int) -> Tensor:
        # The uniforms only give the dtype.
        return apply_in_blocks(_decode_powers_of_two, message.codes, noise[:1])

    def layout(self, size: int) -> Exponents:
        return Exponents(Field(size, 9, 510))  # type: ignore[arg-type]


def _encode_as_powers_of_two(v: Tensor, noise: Tensor) -> Tensor:
    """Round each value at random to a neighboring power of two; return the codes of `Exponents`."""
    magnitude = v.abs()
    # frexp: |v| = m 2^e with m in [0.5, 1), so |v| / 2^(e-1) - 1 is the share rounded up.
    mantissa, exponent = torch.frexp(magnitude)
    code = exponent + (noise < 2 * mantissa - 1) + 126
    tiny = magnitude < 2.0**-126
    code = torch.where(tiny, noise < magnitude * 2.0**126, code)
    return (2 * torch.clamp(code, max=254) + (v < 0)).to(_choose_integer_dtype(9))


def _decode_powers_of_two(codes: Tensor, like: Tensor) -> Tensor:
    """Decode the codes of `Exponents` to signed powers of two in the dtype of `like`."""
    codes = codes.int()
    code = codes >> 1
    power = torch.exp2(code.to(like.dtype) - 127)
    return _apply_signs(torch.where(code == 0, 0.0, power), codes)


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
        check_integer("bits", self.bits, 2, "; for one bit use the compressor sign")
        if self.bits > 8:
            raise ValueError(f"bits must be at most 8, got {self.bits}; bf16 and fp16 use 16")
        check_number("sigmas", self.sigmas, "; the papers use 6", above=0)

    def encode(self, v: Tensor, state: Tree, noise: Tensor) -> tuple[BinnedMessage, Tree]:
        bins = 2**self.bits
        # Scale to unit size: float32 cannot hold the square of 1e20 or 1e-23.
        largest = _to_safe_divisor(v.abs().amax())
        unit = v / largest
        offset = unit.mean() - unit
        width = self.sigmas / bins * l2_norm(offset) / sqrt(max(1, v.shape[0] - 1))
        # A non-finite value propagates to the mean of its bin.
        codes = (offset / _to_safe_divisor(width) + bins // 2).round().nan_to_num(0.0)
        codes = codes.clamp(0, bins - 1)
        # Avoid scatter_add, whose running sum loses precision on long vectors.
        masks = (codes == code for code in range(bins))
        means = torch.stack([torch.where(m, unit, 0.0).sum() / m.sum().clamp(min=1) for m in masks])
        return BinnedMessage(largest * means, codes.to(torch.uint8)), state

    def decode(self, message: BinnedMessage, noise: Tensor, size: int) -> Tensor:
        return message.means.gather(0, message.codes.long())

    def layout(self, size: int) -> BinnedMessage:
        return BinnedMessage(Field(2**self.bits), Field(size, self.bits))  # type: ignore[arg-type]


class FloatFormat(NamedTuple):
    """A low-precision floating-point format, with conversion to and from integer codes.

    The index of a magnitude is its exponent and mantissa bits, read as an unsigned integer.

    Attributes:
        bits: Bit width of a number.
        mantissa_bits: Bit width of the mantissa.
        min_exponent: Exponent of the smallest normal number.
        max_index: Index of the largest finite magnitude. Infinity and NaN follow.
        max_value: For narrow formats (fp8, fp4), the largest finite magnitude, to which each block
            of values is scaled before encoding. None for formats that need no scaling.
    """

    bits: int
    mantissa_bits: int
    min_exponent: int
    max_index: int
    max_value: float | None = None

    def encode(self, v: Tensor) -> Tensor:
        """Encode v [P] as twice the index of the nearest magnitude, plus 1 if negative."""
        magnitude = v.abs().nan_to_num(0.0)
        exponent = torch.frexp(magnitude.clamp(min=2.0**self.min_exponent))[1] - 1
        digits = torch.round(magnitude / torch.exp2(exponent.to(v.dtype)) * 2**self.mantissa_bits)
        index = (exponent - self.min_exponent) * 2**self.mantissa_bits + digits.int()
        if self.max_value is None:
            index = torch.where(v.isnan(), self.max_index + 2, index.clamp(max=self.max_index + 1))
        return (2 * index + (v < 0)).to(_choose_integer_dtype(self.bits))

    def decode(self, codes: Tensor, like: Tensor) -> Tensor:
        """Decode the integer codes [P] to numbers in the dtype of `like` [1]."""
        codes = codes.int()
        index = codes >> 1
        exponent_offset = ((index >> self.mantissa_bits) - 1).clamp(min=0)
        steps = 2**self.mantissa_bits
        digits = (index - exponent_offset * steps).to(like.dtype) / steps
        magnitude = digits * torch.exp2((exponent_offset + self.min_exponent).to(like.dtype))
        magnitude = torch.where(index > self.max_index, torch.inf, magnitude)
        return _apply_signs(torch.where(index > self.max_index + 1, torch.nan, magnitude), codes)


FORMATS = {
    "bf16": FloatFormat(16, 7, -126, 0x7F7F),
    "fp16": FloatFormat(16, 10, -14, 0x7BFF),
    "fp8": FloatFormat(8, 3, -6, 0x7E, max_value=448.0),
    "fp4": FloatFormat(4, 0, 0, 7, max_value=64.0),
}


@dataclass(frozen=True)
class Cast(Compressor):
    """Cast to a low-precision floating-point format by rounding to nearest; biased.

    bf16 and fp16 are torch's dtypes, with their ranges: fp16 rounds 2e-8 to 0, and 1e5 to infinity.
    fp8 is `torch.float8_e4m3fn`. fp4 is E3M0: a sign, and 0 or one of seven powers of two.

    Reference of fp4: Douillard et al. Streaming DiLoCo. 2025. https://arxiv.org/abs/2501.18512

    Attributes:
        format: Floating-point format: "bf16", "fp16", "fp8" or "fp4".
        block: Number of scalars that share a scale in fp8 and fp4, whose ranges are too small
            without a scale. The largest magnitude of a block becomes the largest value of the
            format.

    >>> v = torch.tensor([8.0, -2.5, 0.7, 0.01])
    >>> message, _ = Cast("fp4").encode(v, (), noise=v)
    >>> Cast("fp4").decode(message, noise=v, size=4)
    tensor([ 8.0000, -2.0000,  0.5000,  0.0000])
    """

    format: Literal["bf16", "fp16", "fp8", "fp4"] = "bf16"
    block: int = 256

    def __post_init__(self) -> None:
        if self.format not in FORMATS:
            raise ValueError(f"format must be one of {', '.join(FORMATS)}, got {self.format!r}")
        check_integer("block", self.block, 1, "; 256 scalars share a scale by default")

    def encode(self, v: Tensor, state: Tree, noise: Tensor) -> tuple[QuantizedMessage, Tree]:
        form = FORMATS[self.format]
        size = v.shape[0]
        if form.max_value is None:
            return QuantizedMessage(v.new_zeros(0), apply_in_blocks(form.encode, v)), state
        blocks = self._split_into_blocks(v)
        # A non-finite value propagates to the scale of its block.
        scale = blocks.abs().amax(1, keepdim=True) / form.max_value
        clamped = (blocks / _to_safe_divisor(scale)).clamp(-form.max_value, form.max_value)
        scaled = clamped.flatten()[:size]
        return QuantizedMessage(scale.flatten(), apply_in_blocks(form.encode, scaled)), state

    def decode(self, message: QuantizedMessage, noise: Tensor, size: int) -> Tensor:
        form = FORMATS[self.format]
        values = apply_in_blocks(form.decode, message.codes, message.scale.new_zeros(1))
        if form.max_value is None:
            return values
        return (self._split_into_blocks(values) * message.scale.unsqueeze(1)).flatten()[:size]

    def layout(self, size: int) -> QuantizedMessage:
        form = FORMATS[self.format]
        scales = -(-size // self.block) if form.max_value else 0
        # Unscaled formats also have codes for infinity and NaN.
        num_magnitudes = form.max_index + (1 if form.max_value else 3)
        codes = Field(size, form.bits, 2 * num_magnitudes)
        return QuantizedMessage(Field(scales), codes)  # type: ignore[arg-type]

    def _split_into_blocks(self, v: Tensor) -> Tensor:
        """Pad v [P] with zeros and reshape it to one row per block."""
        width = min(self.block, v.shape[0])
        return pad(v, (0, -v.shape[0] % width)).reshape(-1, width)


def _compute_max_abs(v: Tensor) -> Tensor:
    """Return max |v_i| without allocating |v|."""
    # The outer abs turns -0 into 0.
    return torch.maximum(v.amax(), -v.amin()).abs()


def _compute_stable_norm(v: Tensor) -> Tensor:
    """Return the Euclidean norm without overflow or underflow."""
    # Scale to unit size: float32 cannot hold the square of 1e20 or 1e-23.
    # Never below the largest |v_i|: the scaled vector has an entry of magnitude 1.
    largest = _compute_max_abs(v)
    return largest * l2_norm(v / _to_safe_divisor(largest))


def _to_safe_divisor(scale: Tensor) -> Tensor:
    """Return a safe divisor: `scale` where positive, else 1, so zero vectors avoid 0 / 0."""
    return torch.where(scale > 0, scale, 1.0)


def _choose_integer_dtype(bits: int) -> torch.dtype:
    """Return the smallest integer dtype that holds `bits` bits.

    >>> _choose_integer_dtype(2), _choose_integer_dtype(9)
    (torch.uint8, torch.int16)
    """
    if bits <= 8:
        return torch.uint8
    if bits < 16:
        return torch.int16
    return torch.int32 if bits < 32 else torch.int64


def _apply_signs(magnitude: Tensor, codes: Tensor) -> Tensor:
    """Return `magnitude`, negated where the sign bit (the lowest bit) of `codes` is set."""
    return magnitude * (1 - 2 * (codes & 1)).to(magnitude.dtype)
