"""Round each coordinate to a low-precision floating-point format."""

from dataclasses import dataclass
from typing import Literal, NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from fedlocal.slots.compress.base import Compressor, Field, apply_in_blocks
from fedlocal.slots.compress.quantise import (
    QuantizedMessage,
    apply_signs,
    choose_integer_dtype,
    to_safe_divisor,
)
from fedlocal.utils.checks import check_integer
from fedlocal.vectors.trees import Tree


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
        return (2 * index + (v < 0)).to(choose_integer_dtype(self.bits))

    def decode(self, codes: Tensor, like: Tensor) -> Tensor:
        """Decode the integer codes [P] to numbers in the dtype of `like` [1]."""
        codes = codes.int()
        index = codes >> 1
        exponent_offset = ((index >> self.mantissa_bits) - 1).clamp(min=0)
        digits = (index - exponent_offset * 2**self.mantissa_bits).to(
            like.dtype
        ) / 2**self.mantissa_bits
        magnitude = digits * torch.exp2((exponent_offset + self.min_exponent).to(like.dtype))
        magnitude = torch.where(index > self.max_index, torch.inf, magnitude)
        return apply_signs(torch.where(index > self.max_index + 1, torch.nan, magnitude), codes)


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
        """Raise ValueError for an unknown format, or unless block is a whole number >= 1."""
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
        scaled = (
            (blocks / to_safe_divisor(scale))
            .clamp(-form.max_value, form.max_value)
            .flatten()[:size]
        )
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
