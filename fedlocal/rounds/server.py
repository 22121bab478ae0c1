"""The server's part of a round: decode the updates, aggregate them, and take the outer step."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from torch import Tensor

from fedlocal.rounds.messages.formats import SummedMessages, decode_uploads
from fedlocal.rounds.round_info import (
    build_round_info,
    reweight_by_target_counts,
)
from fedlocal.rounds.round_setup import RoundSetup, index_region_tensors_by_client
from fedlocal.rounds.run_state import Answers, RoundPlan, RunState, ServerState, Upload
from fedlocal.slots import Compressor, Round, Strategy, Updates
from fedlocal.slots.capabilities import ForwardsUpdates, RunsOnClients, TracksDirection
from fedlocal.slots.correction.drift import MeanDriftState, encode_without_mean_drift
from fedlocal.slots.mixing.regions import MixesRegions
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.checks import HookError
from fedlocal.vectors.rows import SharedRows, unwrap_shared_rows
from fedlocal.vectors.trees import Tree, map_rows, weighted_mean


class ReceivedUpdates(NamedTuple):
    """Updates that the server applies in one round.

    Attributes:
        members: Ids of the clients that sent the updates, [S].
        uploads: Uploads of these clients, every tensor [S, ...].
        noise: Uniform random numbers with which the uploads were encoded, [S, n].
        info: Aggregation weights, local steps and learning rates of these clients.
        ages: Rounds since each client was sampled, [S].
    """

    members: IntArray
    uploads: Upload
    noise: Tensor
    info: Round
    ages: IntArray


class LateUpdates(NamedTuple):
    """Client updates that missed a round's deadline, and are aggregated in the next round.

    Attributes:
        received: The late updates.
        seconds: Simulated time from the start of the next round until the last of them arrives.
    """

    received: ReceivedUpdates
    seconds: float


def build_received_updates(
    sim: RoundSetup, state: RunState, plan: RoundPlan, answers: Answers
) -> ReceivedUpdates | None:
    """Bundle the clients' uploads with the weights, steps and learning rates needed to aggregate.

    The result is None if no client replied.
    """
    if answers.uploads is None:
        return None
    members = answers.members
    is_summed = isinstance(answers.uploads.message, SummedMessages)
    info = build_round_info(
        sim, state, plan, members, answers.uploads.choice, lazy_models=is_summed
    )
    info = reweight_by_target_counts(sim, info, answers.uploads)
    return ReceivedUpdates(
        members=members,
        uploads=answers.uploads,
        noise=answers.noise,
        info=info,
        ages=np.zeros_like(members),
    )


def run_server_round(
    strategy: Strategy,
    state: ServerState,
    uploads: Upload,
    clients: Tensor,
    uplink_noise: Tensor,
    downlink_noise: Tensor,
    info: Round,
    max_norm: float | None = None,
) -> tuple[ServerState, Tree]:
    """Decode the uploads of S clients, aggregate them, and take the server optimizer's step.

    Args:
        strategy: Strategy of the run.
        state: State of the server before the round.
        uploads: Uploads of the cohort, every tensor [S, ...].
        clients: Client ids of the cohort, [S].
        uplink_noise: Uniform random numbers that encoded the uploads, [S, n].
        downlink_noise: Uniform random numbers for compressing the broadcast of each of the A global
            models, [A, m].
        info: Weights and fraction of the cohort, and the applied learning rate.
        max_norm: Updates are clipped to this norm; None turns clipping off.

    Returns:
        The next state and the message of the broadcast, every tensor [A, ...]; () as the message
        if the server takes no step yet, or clients must receive the full global model.
    """
    size = unwrap_shared_rows(state.anchor).shape[1]
    # This may be summed messages, which some components accept in place of the stacked updates.
    received = cast(Tensor, decode_uploads(strategy, uploads, uplink_noise, size))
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
    """Aggregate decoded updates, take the server optimizer's step, and encode the next broadcast.

    Args:
        strategy: Strategy of the run.
        state: State of the server before the round.
        updates: The decoded updates of S clients, with the other values that they uploaded.
        clients: Ids of these clients, [S].
        downlink_noise: Uniform random numbers for compressing the broadcast of each of the A global
            models, [A, m].
        info: The clients' aggregation weights, local steps and learning rate.

    Returns:
        The server's next state, and the encoded change of the global models. The change is () if
        the server takes no step yet, or clients must receive the full model.
    """
    anchor = cast(Tree, state.anchor)
    if not isinstance(anchor, SharedRows):
        return _aggregate_and_step(
            strategy, strategy.mixing.mix, state, updates, clients, downlink_noise, info
        )
    # The clients of a region share one stored row, and the step updates only these rows.
    next_state, message = _aggregate_and_step(
        strategy,
        mix=cast(MixesRegions, strategy.mixing).mix_regions,
        state=unwrap_shared_rows(state),
        updates=updates,
        clients=clients,
        downlink_noise=downlink_noise[: len(anchor.distinct)],
        info=info,
    )
    return index_region_tensors_by_client(next_state, message, anchor.index)


def _aggregate_and_step(
    strategy: Strategy,
    mix: Callable[..., tuple[Tensor | None, Tree]],
    state: ServerState,
    updates: Updates,
    clients: Tensor,
    downlink_noise: Tensor,
    info: Round,
) -> tuple[ServerState, Tree]:
    """Aggregate the updates with `mix`, take the server optimizer's step, and encode the broadcast.

    Before that, the aggregation rule may screen the updates, as robust rules do.

    Args:
        strategy: Strategy of the run.
        mix: The aggregation rule's `mix`, or its `mix_regions` if `state` has one model per region.
        state: State of the server before the round.
        updates: The decoded updates of S clients, with the other values that they uploaded.
        clients: Ids of these clients, [S].
        downlink_noise: Uniform random numbers for compressing the broadcast of each global model.
        info: The clients' aggregation weights, local steps and learning rate.

    Returns:
        The server's next state, and the encoded change of the global models. The change is () if
        the server takes no step yet, or clients must receive the full model.
    """
    updates, mixing_state = strategy.mixing.screen(state.mixing, updates, info)
    info = strategy.mixing.screen_info(info)
    received = updates.changes
    delta, mixing_state = _check_aggregation_result(
        mix(mixing_state, state.anchor, received, clients, info), strategy, info
    )
    if delta is None:
        return state._replace(mixing=mixing_state), ()
    # The pseudo-gradient replaces the update, so that only one of them is in memory.
    delta = -(delta if info.scale == 1 else info.scale * delta)
    delta, outer_state = strategy.outer.step(delta, state.outer, info)
    encode = partial(
        _encode_broadcast,
        strategy.downlink,
        noise=downlink_noise,
        updates=received,
        clients=clients,
        info=info,
    )
    if isinstance(state.downlink, MeanDriftState):
        encode = partial(encode_without_mean_drift, encode, strategy.correction, info)
    message, downlink_state, change = encode(state.downlink, delta)
    correction = strategy.correction.combine(state.correction, updates.correction, received, info)
    if isinstance(strategy.mixing, RunsOnClients):
        correction = strategy.mixing.compute_controls(
            mixing_state, state.anchor, info.round_index + 1
        )
    next_state = ServerState(
        # Decoded, not `delta`: after a lossy broadcast both ends must hold the same model.
        anchor=state.anchor + change,
        inner=strategy.inner.combine(state.inner, updates.inner, info),
        correction=correction,
        mixing=mixing_state,
        outer=outer_state,
        downlink=downlink_state,
        buffers=_average_buffers(updates.buffers, info.weights),
    )
    return next_state, message


def _average_buffers(buffers: Tree, weights: Tensor) -> Tree:
    """Return the weighted mean of the clients' model buffers `buffers` [S, B].

    Float16 weights may not sum to 1 after rounding, so they are renormalized in float32.
    """
    if weights.dtype != torch.float16 or not isinstance(buffers, Tensor):
        return weighted_mean(buffers, weights)
    return weighted_mean(buffers.float(), weights.float() / weights.float().sum()).half()


def _check_aggregation_result(
    result: Any, strategy: Strategy, info: Round
) -> tuple[Tensor | None, Tree]:
    """Check that an aggregation rule's `mix` returned a pair, and return it as (update, state).

    The update is the change of the global model, or None if the server takes no step.

    Raises:
        HookError: `result` is not a pair. The message names the strategy's rule and the round.
    """
    is_sequence = isinstance(result, tuple | list)
    if is_sequence and len(result) == 2:
        return result[0], result[1]
    found = f"a {type(result).__name__}" + (f" of length {len(result)}" if is_sequence else "")
    raise HookError(
        f"{type(strategy.mixing).__name__}.mix returned {'None' if result is None else found} in"
        f" round {info.round_index + 1}, but must return the change of the global model and the"
        " next state; write `return update, state`, also if the rule keeps no state"
    )


def _encode_broadcast(
    downlink: Compressor,
    state: Tree,
    server_step: Tensor,
    noise: Tensor,
    updates: Tensor,
    clients: Tensor,
    info: Round,
) -> tuple[Tree, Tree, Tensor]:
    """Compress the change of the A global models for the broadcast to the clients.

    Args:
        downlink: The downlink compressor.
        state: State of that compressor.
        server_step: The change that the server's optimizer has computed, [A, P].
        noise: Uniform random numbers for the compressor, [A, m].
        updates: The clients' decoded updates, [S, P], for a compressor that forwards them.
        clients: Ids of these clients, [S].
        info: The clients' aggregation weights, local steps and learning rate.

    Returns:
        The message, the compressor's next state, and the decoded change of the global models. The
        message is () if clients must receive the whole model.
    """
    if isinstance(downlink, TracksDirection):
        lr_sum = info.lr * info.steps.mean()
        state = downlink.with_step_sum(state, lr_sum.expand(len(server_step)))
        message, next_state = map_rows(downlink.encode)(server_step, state, noise)
        sent_message = () if downlink.needs_full_model(state) else message
        return sent_message, next_state, downlink.compute_model_change(next_state)
    message, next_state = map_rows(downlink.encode)(server_step, state, noise)
    if isinstance(downlink, ForwardsUpdates):
        message = downlink.insert_updates(message, updates, clients, info)
    return message, next_state, downlink.decode_rows(message, noise, server_step.shape[1])
