"""Compression of each parameter tensor by itself."""

from dataclasses import dataclass, replace

import torch
from torch import Tensor

from fedlocal.slots.compress.base import Compressor
from fedlocal.slots.guarantees import Guarantee
from fedlocal.vectors.trees import ParamSpec, Tree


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
