"""Top-k sparsification followed by quantization."""

from dataclasses import dataclass
from typing import NamedTuple

from torch import Tensor

from fedlocal.slots.compress.base import Compressor
from fedlocal.slots.compress.sparse import Sparse, TopK, select_top_k_reproducibly
from fedlocal.utils.spelling import accept_american_field_names
from fedlocal.vectors.trees import Tree


class SparseCodes(NamedTuple):
    """A message of `QuantisedTopK`: a vector's k largest entries, quantized, and their indices.

    Attributes:
        codes: The quantizer's message for the kept values.
        indices: Positions of the kept values, int64 [k].
    """

    codes: Tree
    indices: Tensor


@accept_american_field_names
@dataclass(frozen=True)
class QuantisedTopK(Compressor):
    """Top-k sparsification, then quantization of the kept values: QTop_k of Qsparse-local-SGD.

    If the quantizer is unbiased, with relative variance omega_k on k values, the values are scaled
    by 1 / (1 + omega_k). This makes the result contractive with delta = k / (P (1 + omega_k)).

    Reference: Basu et al. Qsparse-local-SGD. 2019. https://arxiv.org/abs/1906.02367

    Attributes:
        sparsifier: Top-k compressor that selects the coordinates.
        quantiser: Compressor of the k kept values.
    """

    sparsifier: TopK
    quantiser: Compressor

    @property
    def lossless(self) -> bool:
        """Whether both parts are lossless."""
        return self.sparsifier.lossless and self.quantiser.lossless

    def noise_size(self, size: int) -> int:
        return self.quantiser.noise_size(self.sparsifier.kept(size))

    def encode(self, v: Tensor, state: Tree, noise: Tensor) -> tuple[SparseCodes, Tree]:
        if type(self.sparsifier) is TopK and self.noise_size(len(v)):
            # The order of the kept values decides which noise each of them gets.
            sparse = select_top_k_reproducibly(v, self.sparsifier.kept(len(v)))
        else:
            sparse, _ = self.sparsifier.encode(v, (), noise)
        codes, _ = self.quantiser.encode(sparse.values, (), noise)
        return SparseCodes(codes, sparse.indices), state

    def decode(self, message: SparseCodes, noise: Tensor, size: int) -> Tensor:
        k = self.sparsifier.kept(size)
        values = self.quantiser.decode(message.codes, noise, k) / (1 + self.quantiser.variance(k))
        return self.sparsifier.decode(Sparse(values, message.indices), noise, size)

    def layout(self, size: int) -> SparseCodes:
        sparse = self.sparsifier.layout(size)
        codes = self.quantiser.layout(self.sparsifier.kept(size))
        return SparseCodes(codes, sparse.indices)
