"""The server's half of a round: decode the updates, mix them, and take a step.

What the server knows of the updates is in `received_updates.py`.
"""

import torch
from torch import Tensor

from fedlocal.rounds.client_state import Upload
from fedlocal.rounds.run_state import ServerState
from fedlocal.slots import Round, Updates
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.later_members import ours
from fedlocal.vectors.trees import Tree, map_rows, weighted_mean


def server_round(
    strategy: Strategy,
    state: ServerState,
    uploads: Upload,
    clients: Tensor,
    uplink_noise: Tensor,
    downlink_noise: Tensor,
    info: Round,
    max_norm: float | None = None,
) -> tuple[ServerState, Tree]:
    """Decode the uploads, and apply them.

    Args:
        strategy: Strategy of the run.
        state: State of the server before the round.
        uploads: Uploads of the cohort, every tensor [S, ...].
        clients: Client ids of the cohort, [S].
        uplink_noise: Uniforms of the uploads, [S, n].
        downlink_noise: Uniforms of the broadcast, [A, m].
        info: Weights and fraction of the cohort, and the applied step size.
        max_norm: Longer updates are scaled down to this norm; None scales none.

    Returns:
        The next state and the message of the broadcast, every tensor [A, ...]; () as the message
        if the server takes no step yet.
    """
    received = strategy.uplink.decode_rows(uploads.message, uplink_noise, state.anchor.shape[1])
    if max_norm is not None:
        received = torch.renorm(received, p=2, dim=0, maxnorm=max_norm)
    updates = Updates(received, uploads.inner, uploads.correction, uploads.buffers)
    info = info._replace(losses=uploads.start_loss, choices=uploads.choice)
    return apply_updates(strategy, state, updates, clients, downlink_noise, info)


def apply_updates(
    strategy: Strategy,
    state: ServerState,
    updates: Updates,
    clients: Tensor,
    downlink_noise: Tensor,
    info: Round,
) -> tuple[ServerState, Tree]:
    """Mix the updates, take the outer step, and encode the change of the anchor.

    Arguments and results are those of `server_round`.
    """
    size = state.anchor.shape[1]
    updates, mixing = ours(strategy.mixing).screen(state.mixing, updates, info)
    info = ours(strategy.mixing).screen_info(info)
    received = updates.changes
    move, mixing = strategy.mixing.mix(mixing, state.anchor, received, clients, info)
    if move is None:
        return state._replace(mixing=mixing), ()
    move = move if info.scale == 1 else info.scale * move
    move, outer = strategy.outer.step(-move, state.outer, info)
    message, downlink = map_rows(strategy.downlink.encode)(move, state.downlink, downlink_noise)
    change = strategy.downlink.decode_rows(message, downlink_noise, size)
    correction = strategy.correction.combine(state.correction, updates.correction, received, info)
    return (
        ServerState(
            # Decoded, not `move`: after a lossy broadcast both ends must hold the same model.
            anchor=state.anchor + change,
            inner=strategy.inner.combine(state.inner, updates.inner, info),
            correction=correction,
            mixing=mixing,
            outer=outer,
            downlink=downlink,
            buffers=weighted_mean(updates.buffers, info.weights),
        ),
        message,
    )
