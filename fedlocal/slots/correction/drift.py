"""Drift corrections behind compressed links: their damped rate, and the server's mean drift.

A strategy chooses the default rate when it is bound to a model, since only then are its uplink and
the layers known.

If clients learn from a compressed broadcast, the server has a part in the correction. A client adds
rate * (b - u_i) / S to its drift, where b is the decoded broadcast, u_i its decoded update, and S
the round's sum of effective learning rates. If b is not the mean update u, the mean m of the drifts
is not zero, and moves every client by S m in a round. The server computes m by the clients' rule,
and broadcasts u - S m. So m decays, and the optimum remains the only fixed point.
"""

from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from fedlocal.slots.component import Guarantee, Round, is_shipped_with_fedlocal
from fedlocal.slots.compress.base import Compressor
from fedlocal.slots.compress.stable_rate import (
    HasInstabilities,
    Instability,
    biases_updates,
    compute_stable_rate,
)
from fedlocal.slots.correction.base import Correction
from fedlocal.slots.correction.chain import Chain, list_corrections
from fedlocal.utils.checks import check_number
from fedlocal.vectors.trees import Tree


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


class MeanDriftState(NamedTuple):
    """The downlink's state on a server that tracks the mean drift. It is never sent.

    Attributes:
        drift: The weighted mean of the clients' drifts, [1, P].
        compressor: State of the downlink compressor.
    """

    drift: Tensor
    compressor: Tree


def tracks_mean_drift(correction: Correction, downlink: Compressor) -> bool:
    """Return whether tracking the mean drift replaces the lossless downlink that is required."""
    forms = [
        find_damped_form(part)
        for part in list_corrections(correction)
        if Guarantee.LOSSLESS_DOWNLINK in part.requires
    ]
    can_track = all(form is not None and form.learns_from_broadcast for form in forms)
    return bool(forms) and can_track and not downlink.lossless


def init_downlink_state(correction: Correction, downlink: Compressor, models: Tensor) -> Tree:
    """Return the server's first downlink state for the global models [A, P]."""
    state = torch.vmap(downlink.init)(models)
    if tracks_mean_drift(correction, downlink):
        return MeanDriftState(torch.zeros_like(models), state)
    return state


def encode_without_mean_drift(
    encode: Callable[[Tree, Tensor], tuple[Tree, Tree, Tensor]],
    correction: Correction,
    info: Round,
    state: MeanDriftState,
    update: Tensor,
) -> tuple[Tree, MeanDriftState, Tensor]:
    """Encode the mean update [1, P] less the effect of the mean drift, and update that drift.

    `encode` takes the compressor's state and a vector. Like this function, it returns the message,
    the next state and the decoded vector.
    """
    damped = find_damped_form(correction)
    assert damped is not None
    # The correction requires equal steps.
    step_sum = info.step_sums[0]
    message, compressor, decoded = encode(state.compressor, update - step_sum * state.drift)
    # Clients learn nothing from steps at a learning rate of 0.
    divisor = torch.where(step_sum > 0, step_sum, torch.inf)
    drift = state.drift + damped.applied_rate * (decoded - update) / divisor
    return message, MeanDriftState(drift, compressor), decoded
