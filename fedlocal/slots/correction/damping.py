"""Drift corrections that update their estimate at a rate, for use behind a compressed uplink.

A strategy chooses the default rate when it is bound to a model, since only then are its uplink and
the layers known.
"""

from dataclasses import KW_ONLY, dataclass, field, replace
from typing import ClassVar

from fedlocal.slots.compress.base import Compressor
from fedlocal.slots.compress.stable_rate import compute_stable_rate
from fedlocal.slots.correction.base import Correction
from fedlocal.slots.correction.chain import Chain, list_corrections
from fedlocal.slots.custom import is_shipped_with_fedlocal
from fedlocal.slots.stability import HasInstabilities, Instability, biases_updates
from fedlocal.utils.checks import check_number


@dataclass(frozen=True)
class Damped(Correction, HasInstabilities):
    """Base class of drift corrections with a factor on the update of the drift.

    Attributes:
        drift_rate: The factor, in (0, 1]. None is 1, unless the uplink needs a lower rate.
        is_default: Whether `Strategy.bind` has lowered `drift_rate` for the uplink.
        learns_from_broadcast: Whether clients compute their drift from the model that they
            receive. Behind a lossy downlink, the server then tracks the mean of the drifts.
    """

    _: KW_ONLY
    drift_rate: float | None = None
    is_default: bool = field(default=False, repr=False)
    learns_from_broadcast: ClassVar[bool] = False

    def __post_init__(self) -> None:
        """Raise ValueError unless 0 < drift_rate <= 1."""
        if self.drift_rate is None:
            return
        check_number("drift_rate", self.drift_rate)
        if not 0 < self.drift_rate <= 1:
            raise ValueError(
                f"drift_rate must be in (0, 1], got {self.drift_rate}; leave it out for a rate that"
                " suits the uplink"
            )

    @property
    def applied_rate(self) -> float:
        """The factor on the update of the drift."""
        return self.drift_rate or 1.0

    def list_instabilities(self) -> list[Instability]:
        too_fast = Instability(
            "uplink",
            self._exceeds_stable_rate,
            cause=f"at drift_rate={self.applied_rate:g} it mistakes compression errors for drift",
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
        return stable_rate < 1 and self.applied_rate >= min(1, 2 * stable_rate)


def find_damped_form(correction: Correction) -> Damped | None:
    """Return the correction, or its part in a chain, that follows a drift rate; None if none does.

    A user's subclass may have another rule, and so counts only with a stated rate.
    """
    for part in list_corrections(correction):
        if isinstance(part, Damped) and (part.drift_rate or is_shipped_with_fedlocal(type(part))):
            return part
    return None


def apply_default_rate(correction: Correction, uplink: Compressor, size: int) -> Correction:
    """Return the correction with the rate that a bound uplink needs, unless a rate is stated."""
    damped = find_damped_form(correction)
    if damped is None or (damped.drift_rate is not None and not damped.is_default):
        return correction
    if isinstance(correction, Chain):
        return Chain(*(apply_default_rate(part, uplink, size) for part in correction.parts))
    rate = compute_stable_rate(uplink, size)
    return replace(damped, drift_rate=rate if rate < 1 else None, is_default=rate < 1)
