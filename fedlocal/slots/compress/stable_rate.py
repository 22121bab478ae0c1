"""Bounds on the errors of compressors, and the stability of the components behind them.

A drift correction adds each decoded update to an estimate, which changes the next update. That loop
is unstable if a message is much larger than the update that it stands for:

- With error feedback, a coordinate that is sent in one round of n carries n updates at once.
- An unbiased compressor of relative variance omega multiplies the mean square by 1 + omega.

The limits for random compressors are those of the loop's second moments under constant gradients.
Those for top-k and low rank are empirical; tests/slots/compress/test_stable_rate.py runs the loop.

A component declares the compressors with which it fails at any usual learning rate, each as an
`Instability`. Such a pair is computed correctly, so a run warns of it and does not refuse it.
tests/contracts/test_convergence.py finds the pairs by training every strategy with every feature.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from math import prod
from typing import Literal, NamedTuple

from fedlocal.slots.component import find_custom_components, walk_fields
from fedlocal.slots.compress.base import Compressor, Identity
from fedlocal.slots.compress.feedback import (
    DecayedFeedback,
    ErrorFeedback,
    Triggered,
    has_error_feedback,
)
from fedlocal.slots.compress.masked import Masked
from fedlocal.slots.compress.matrices import ChunkedTopK, PowerSGD
from fedlocal.slots.compress.quantise import QSGD, Cast, Natural, ScaledSign, TernGrad
from fedlocal.slots.compress.sparse import QuantisedTopK, RandomK, Sparsifier, TopK
from fedlocal.slots.compress.wrappers import CompressorWrapper, Contractive, PerLayer

# Smallest share of the largest values with which error feedback is stable at a rate of 1.
_MIN_UNDAMPED_SHARE = 0.5


def compute_stable_rate(compressor: Compressor, size: int) -> float:
    """Return the factor in (0, 1] on a drift's update that is stable behind a bound compressor.

    It is 1 where no damping is needed, and for a user's compressor, about which nothing is known.

    >>> compute_stable_rate(ErrorFeedback(TopK(0.1)), 100), compute_stable_rate(TopK(0.1), 100)
    (0.1, 1.0)
    """
    if compressor.lossless or find_custom_components(compressor):
        return 1.0
    return _compute_rate(compressor, size, memory=0.0)


def _compute_rate(compressor: Compressor, size: int, memory: float) -> float:
    """Return the stable rate if error feedback keeps the share `memory` of its residual."""
    match compressor:
        case DecayedFeedback(wrapped, decay):
            return _compute_rate(Contractive(wrapped), size, decay)
        case ErrorFeedback(wrapped):
            return _compute_rate(wrapped, size, 1.0)
        case Contractive() | RandomK(unbiased=False) if not memory:
            return 1.0
        case Masked(mask, wrapped):
            return _compute_rate(wrapped, mask.kept(size), memory)
        case CompressorWrapper(wrapped) | Triggered(wrapped):
            return _compute_rate(wrapped, size, memory)
        case PerLayer(wrapped, sizes):
            return min(_compute_rate(wrapped, n, memory) for n in sizes if n)
        case ChunkedTopK():
            layers = compressor.build_layer_compressors(size)
            return min(_compute_rate(layer, n, memory) for layer, n in layers)
        case QuantisedTopK(sparsifier, quantizer):
            value_rate = _compute_rate(Contractive(quantizer), sparsifier.kept(size), memory)
            return _compute_rate(sparsifier, size, memory) * value_rate
        case TopK():
            return _compute_greedy_rate(compressor.kept(size) / size, memory)
        case PowerSGD(rank, shapes):
            full_ranks = [min(shape[0], prod(shape[1:])) for shape in shapes if shape]
            return _compute_greedy_rate(rank / max([rank, *full_ranks]), memory)
        case RandomK():
            variance = size / compressor.kept(size) - 1
            return _compute_noisy_rate(variance, variance, memory)
        case QSGD(levels):
            variance = compressor.variance(size)
            # Random rounding has at most a quarter of the squared step as its variance.
            return _compute_noisy_rate(variance, min(variance, size / (2 * levels) ** 2), memory)
    variance = compressor.variance(size)
    return _compute_noisy_rate(variance, variance, memory)


def _compute_greedy_rate(share: float, memory: float) -> float:
    """Return the stable rate of messages with this share of the largest values or directions."""
    # A residual that halves in every round adds at most one update to a message.
    if share >= _MIN_UNDAMPED_SHARE or memory < 0.5:
        return 1.0
    return _add_forgotten_share(share, memory)


def _compute_noisy_rate(variance: float, noise: float, memory: float) -> float:
    """Return the stable rate of an unbiased compressor.

    Args:
        variance: Its declared omega. Error feedback scales the messages by 1 / (1 + omega).
        noise: The tightest known bound on its relative variance.
        memory: Share of the residual that error feedback keeps; 0 without error feedback.
    """
    share = 1 / (1 + variance)
    if not memory:
        return 1.0 if noise < 1 else share
    if noise < (4 - 3 * share) / (2 + 3 * share):
        return 1.0
    share = _add_forgotten_share(share, memory)
    # Random gaps between the messages of a coordinate make the share itself barely stable.
    return share / (2 - share)


def _add_forgotten_share(sent: float, memory: float) -> float:
    """Return the share of a residual that a round removes, by sending or by forgetting it."""
    return sent + (1 - memory) * (1 - sent)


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


class Instability(NamedTuple):
    """A kind of compressor with which a component does not converge.

    Attributes:
        link: The direction of the messages.
        applies: Whether a lossy compressor, bound to a model of the given size, is of this kind.
        cause: What goes wrong.
        remedy: A setting that works.
    """

    link: Literal["uplink", "downlink"]
    applies: Callable[[Compressor, int], bool]
    cause: str
    remedy: str


class HasInstabilities(ABC):
    """Mixin for a built-in component that fails with some compressors.

    A user's subclass may have another rule, so the declaration does not apply to it.
    """

    @abstractmethod
    def list_instabilities(self) -> Sequence[Instability]:
        """Return the kinds of compressor with which this component does not converge."""


def amplifies_updates(compressor: Compressor, size: int) -> bool:
    """Return whether a message can be several times its update, through noise or a residual."""
    return compute_stable_rate(compressor, size) < 1


def delays_updates(compressor: Compressor, size: int) -> bool:
    """Return whether error feedback holds much of an update back for more than a round."""
    sends_signs = any(isinstance(part, ScaledSign) for part in walk_fields(compressor))
    return has_error_feedback(compressor) and (sends_signs or amplifies_updates(compressor, size))


def adds_large_noise(compressor: Compressor, size: int) -> bool:
    """Return whether an unbiased compressor's noise exceeds the update, without error feedback."""
    return amplifies_updates(compressor, size) and not has_error_feedback(compressor)


def biases_updates(compressor: Compressor, size: int) -> bool:
    """Return whether a lossy compressor has more bias than rounding, and no error feedback."""
    unwrapped = compressor.compressor if isinstance(compressor, PerLayer) else compressor
    return not (
        isinstance(unwrapped, Cast) or has_error_feedback(compressor) or compressor.variance(size)
    )
