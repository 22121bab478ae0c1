"""The server's part of a drift correction whose clients learn from a compressed broadcast.

A client adds rate * (b - u_i) / S to its drift, where b is the decoded broadcast, u_i its decoded
update, and S the round's sum of effective learning rates. If b is not the mean update u, the mean m
of the drifts is not zero, and moves every client by S m in a round. The server computes m by the
clients' rule, and broadcasts u - S m. So m decays, and the optimum remains the only fixed point.
"""

from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor

from fedlocal.slots.compress.base import Compressor
from fedlocal.slots.correction.base import Correction
from fedlocal.slots.correction.chain import list_corrections
from fedlocal.slots.correction.damping import find_damped_form
from fedlocal.slots.guarantees import Guarantee, Round
from fedlocal.vectors.trees import Tree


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
