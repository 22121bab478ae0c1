"""Drift corrections that update their estimate at a rate, for use behind a compressed uplink.

Released classes gain no fields, so each has a subclass with the rate. A strategy changes to that
subclass when it is bound to a model, since only then are its uplink and the layers known.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import ClassVar, TypeVar

from fedlocal.slots.compress.base import Compressor
from fedlocal.slots.compress.stable_rate import compute_stable_rate
from fedlocal.slots.correction.base import Correction
from fedlocal.slots.correction.chain import Chain, list_corrections
from fedlocal.slots.stability import HasInstabilities, Instability, biases_updates
from fedlocal.utils.checks import check_number


@dataclass(frozen=True)
class Damped(Correction, HasInstabilities):
    """Base class of a drift correction's variant with a factor on the update of the drift.

    Attributes:
        drift_rate: The factor, in (0, 1].
        is_default: Whether the rate follows from the uplink; otherwise the user has stated it.
        learns_from_broadcast: Whether clients compute their drift from the model that they
            receive. Behind a lossy downlink, the server then tracks the mean of the drifts.
    """

    drift_rate: float
    is_default: bool = field(default=False, repr=False)
    learns_from_broadcast: ClassVar[bool] = False

    def __post_init__(self) -> None:
        """Raise ValueError unless 0 < drift_rate <= 1."""
        check_number("drift_rate", self.drift_rate)
        if not 0 < self.drift_rate <= 1:
            raise ValueError(
                f"drift_rate must be in (0, 1], got {self.drift_rate}; leave it out for a rate that"
                " suits the uplink"
            )

    def list_instabilities(self) -> list[Instability]:
        too_fast = Instability(
            "uplink",
            self._exceeds_stable_rate,
            cause=f"at drift_rate={self.drift_rate:g} it mistakes compression errors for drift",
            remedy="leave strategy.drift_rate out in a new run, which then chooses a stable rate",
        )
        biased = Instability(
            "downlink",
            biases_updates,
            cause="its clients learn their drift from a biased broadcast",
            remedy="add error feedback with downlink.error_feedback=true",
        )
        return [too_fast, biased] if self.learns_from_broadcast else [too_fast]

    def _exceeds_stable_rate(self, uplink: Compressor, size: int) -> bool:
        stable_rate = compute_stable_rate(uplink, size)
        # The default rate is about half of the largest stable one.
        return stable_rate < 1 and self.drift_rate >= min(1, 2 * stable_rate)


Variant = TypeVar("Variant", bound=type[Damped])

# Keyed by the exact class, since a subclass may have another rule.
_VARIANTS: dict[type[Correction], type[Damped]] = {}
_ORIGINALS: dict[type[Correction], type[Correction]] = {}


def register_variant_of(original: type[Correction]) -> Callable[[Variant], Variant]:
    """Return a decorator for the class that adds a drift rate to the class `original`."""

    def register(variant: Variant) -> Variant:
        _VARIANTS[original] = variant
        _ORIGINALS[variant] = original
        return variant

    return register


def build_with_rate(original: type[Correction], drift_rate: float | None) -> Correction:
    """Build a drift correction with a stated rate; with None, the rate will follow the uplink."""
    return original() if drift_rate is None else _VARIANTS[original](drift_rate)


def find_damped_form(correction: Correction) -> Damped | None:
    """Return the correction, or its part in a chain, with its drift rate; None if it takes none."""
    for part in list_corrections(correction):
        if isinstance(part, Damped):
            return part
        if type(part) in _VARIANTS:
            return _VARIANTS[type(part)](1.0, is_default=True)
    return None


def apply_default_rate(correction: Correction, uplink: Compressor, size: int) -> Correction:
    """Return the correction with the rate that a bound uplink needs, unless a rate is stated."""
    if find_damped_form(correction) is None:
        return correction
    return replace_default_rate(correction, compute_stable_rate(uplink, size))


def replace_default_rate(correction: Correction, drift_rate: float) -> Correction:
    """Return the correction with this rate, unless it takes none or has a stated one."""
    damped = find_damped_form(correction)
    if damped is None or not damped.is_default or damped.drift_rate == drift_rate:
        return correction
    if isinstance(correction, Chain):
        return Chain(*(replace_default_rate(part, drift_rate) for part in correction.parts))
    variant = type(damped)
    return _ORIGINALS[variant]() if drift_rate == 1 else variant(drift_rate, is_default=True)
