"""Compressors that wrap another: scaled to a contraction, or applied to each tensor by itself."""

from dataclasses import dataclass, replace
from typing import Self

import torch
from torch import Tensor

from fedlocal.slots.capabilities import Elementwise
from fedlocal.slots.component import Guarantee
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


@dataclass(frozen=True)
class PerLayer(Compressor):
    """A compressor applied to every parameter tensor separately, with its own scale or top-k.

    Attributes:
        compressor: Compressor that is applied to each tensor.
        sizes: Number of scalars of each tensor; set by `bind`.
    """

    compressor: Compressor
    sizes: tuple[int, ...] = ()

    @property
    def requires(self) -> frozenset[Guarantee]:
        """The requirements of the inner compressor."""
        return self.compressor.requires

    @property
    def lossless(self) -> bool:
        """Whether the inner compressor is lossless."""
        return self.compressor.lossless

    def bind(self, spec: ParamSpec) -> PerLayer:
        bound = replace(self, compressor=self.compressor.bind(spec), sizes=spec.sizes)
        # Raises here if the compressor cannot take a single layer.
        bound.layout(spec.size)
        return bound

    def init(self, x: Tensor) -> tuple[Tree, ...]:
        # Before `bind` there are no layers, as in `layout`.
        return tuple(map(self.compressor.init, self._split_layers(x))) if self.sizes else ()

    def observe(self, state: Tree, steps: Tensor, step_sum: Tensor) -> tuple[Tree, ...]:
        return tuple(self.compressor.observe(each, steps, step_sum) for each in state)

    def noise_size(self, size: int) -> int:
        return sum(self.compressor.noise_size(n) for n in self.sizes)

    def variance(self, size: int) -> float:
        return max(self.compressor.variance(n) for n in self.sizes)

    def encode(self, v: Tensor, state: Tree, noise: Tensor) -> tuple[Tree, Tree]:
        parts = zip(self._split_layers(v), state, self._split_noise(noise), strict=True)
        pairs = [self.compressor.encode(part, s, n) for part, s, n in parts]
        return tuple(message for message, _ in pairs), tuple(s for _, s in pairs)

    def decode(self, message: Tree, noise: Tensor, size: int) -> Tensor:
        parts = zip(message, self._split_noise(noise), self.sizes, strict=True)
        return torch.cat([self.compressor.decode(m, n, length) for m, n, length in parts])

    def layout(self, size: int) -> Tree:
        return tuple(self.compressor.layout(n) for n in self.sizes)

    def _split_layers(self, v: Tensor) -> tuple[Tensor, ...]:
        """Split v [P] into one flat tensor per layer."""
        return torch.split(v, list(self.sizes))

    def _split_noise(self, noise: Tensor) -> tuple[Tensor, ...]:
        """Split the random numbers into one slice per layer."""
        return torch.split(noise, [self.compressor.noise_size(n) for n in self.sizes])
