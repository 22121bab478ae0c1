"""Worst-case bounds on the errors of the built-in compressors."""

from fedlocal.slots.compress.base import Compressor, Identity
from fedlocal.slots.compress.per_layer import PerLayer
from fedlocal.slots.compress.quantise import QSGD, Natural, ScaledSign, TernGrad
from fedlocal.slots.compress.quantized_topk import QuantisedTopK
from fedlocal.slots.compress.sparse import Sparsifier
from fedlocal.slots.compress.wrappers import Contractive


def contraction(compressor: Compressor, size: int) -> float:
    """Return a compressor's contraction factor delta, which bounds its relative error.

    E|v - C(v)|^2 <= (1 - delta) |v|^2 for all v [size], where C is `Contractive(compressor)`.

    Args:
        compressor: The compressor whose error is bounded.
        size: Length of the vectors that are compressed.

    >>> from fedlocal.slots.compress import TopK
    >>> contraction(TopK(0.25), 8)
    0.25

    Raises:
        ValueError: No delta is known for this compressor.
    """
    match compressor:
        case Identity():
            return 1.0
        case Contractive(wrapped):
            return contraction(wrapped, size)
        case PerLayer(wrapped, sizes):
            # Before `bind` the layers are unknown, and the vector counts as one layer.
            return min(contraction(wrapped, n) for n in sizes or (size,))
        case Sparsifier():
            return compressor.kept(size) / size
        case ScaledSign():
            return 1 / size
        case QuantisedTopK(sparsifier, quantiser):
            return contraction(sparsifier, size) * contraction(quantiser, sparsifier.kept(size))
        case QSGD() | Natural() | TernGrad(clip=None):
            return 1 / (1 + compressor.variance(size))
    raise ValueError(
        f"no bound on the compression error of {compressor} is known; give gossip_step a number"
    )
