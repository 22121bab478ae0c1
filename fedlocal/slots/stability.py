"""Declare the compressors with which a component fails at any usual learning rate.

Such a pair is computed correctly, so a run warns of it and does not refuse it.
tests/contracts/test_convergence.py finds the pairs by training every strategy with every feature.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Literal, NamedTuple

from fedlocal.slots.component import walk_fields
from fedlocal.slots.compress.base import Compressor
from fedlocal.slots.compress.casts import Cast
from fedlocal.slots.compress.feedback import has_error_feedback
from fedlocal.slots.compress.quantise import ScaledSign
from fedlocal.slots.compress.stable_rate import compute_stable_rate
from fedlocal.slots.compress.wrappers import PerLayer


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
