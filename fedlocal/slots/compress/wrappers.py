"""The base class of compressors that wrap another, and scaling to a contraction."""

from dataclasses import dataclass, replace
from typing import Self

from torch import Tensor

from fedlocal.slots.capabilities import Elementwise
from fedlocal.slots.compress.base import Compressor
from fedlocal.vectors.trees import ParamSpec, Tree


@dataclass(frozen=True)
class CompressorWrapper(Compressor):
    """Base class of compressors that wrap another one; subclasses define `encode` and `decode`.

    By default the state, the message format and the count of random numbers are those of the
    wrapped `compressor`.
    """

    compressor: Compressor

    def bind(self, spec: ParamSpec) -> Self:
        return replace(self, compressor=self.compressor.bind(spec))

    def init(self, x: Tensor) -> Tree:
        return self.compressor.init(x)

    def observe(self, state: Tree, steps: Tensor, step_sum: Tensor) -> Tree:
        return self.compressor.observe(state, steps, step_sum)

    def noise_size(self, size: int) -> int:
        return self.compressor.noise_size(size)

    def layout(self, size: int) -> Tree:
        return self.compressor.layout(size)


@dataclass(frozen=True)
class Contractive(CompressorWrapper, Elementwise):
    """A wrapper that scales an unbiased compressor down, so that its error is below its input.

    Decoded vectors are multiplied by 1 / (1 + omega), where E|C(v) - v|^2 <= omega |v|^2 for the
    compressor C. Biased compressors are not changed.

    With omega >= 1 an unscaled compressor may make v - C(v) larger than v, as random-k does, which
    sends P / k times a coordinate. Repeatedly sent differences then diverge.

    Attributes:
        compressor: Compressor to scale; omega is its relative variance.
    """

    @property
    def lossless(self) -> bool:
        """Whether the inner compressor is lossless."""
        return self.compressor.lossless

    def encode(self, v: Tensor, state: Tree, noise: Tensor) -> tuple[Tree, Tree]:
        return self.compressor.encode(v, state, noise)

    def decode(self, message: Tree, noise: Tensor, size: int) -> Tensor:
        return decode_with_contractive_scaling(self.compressor, message, noise, size)


def decode_with_contractive_scaling(
    compressor: Compressor, message: Tree, noise: Tensor, size: int
) -> Tensor:
    """Decode a message to a vector [size], and divide it by 1 + the compressor's relative variance.

    This makes an unbiased compressor contractive. Other compressors report a variance of 0, and
    their result is not copied. `noise` holds the uniform random numbers used for encoding.
    """
    scale = 1 / (1 + compressor.variance(size))
    decoded = compressor.decode(message, noise, size)
    is_unchanged = isinstance(scale, float) and scale == 1 and decoded.is_floating_point()
    return decoded if is_unchanged else scale * decoded
