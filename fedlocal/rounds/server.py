"""The server's part of a round: decode the updates, aggregate them, and take the outer step.

The components that do this receive a `Round`, which holds the cohort's weights, steps and learning
rates. `build_round_info` builds it.
"""

from collections.abc import Callable
from functools import partial
from math import fsum
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from torch import Tensor

from fedlocal.rounds.interfaces import RoundSetup
from fedlocal.rounds.messages.formats import SummedMessages, decode_uploads
from fedlocal.rounds.run_state import (
    Answers,
    RoundPlan,
    RunState,
    ServerState,
    Upload,
    index_region_tensors_by_client,
    select_global_models,
)
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots import Compressor, Round, Strategy, Timing, Updates
from fedlocal.slots.capabilities import ForwardsUpdates, TracksDirection
from fedlocal.slots.correction.chain import compute_effective_correction_lrs, needs_example_shares
from fedlocal.slots.correction.drift import MeanDriftState, encode_without_mean_drift
from fedlocal.slots.mixing.base import RunsOnClients
from fedlocal.slots.mixing.regions import MixesRegions
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.utils.checks import HookError
from fedlocal.vectors.rows import LazyRows, SharedRows, locate_rows, unwrap_shared_rows
from fedlocal.vectors.transfers import copy_to_device
from fedlocal.vectors.trees import Tree, is_absent, map_rows, weighted_mean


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

    `updates` also has the other values that the clients uploaded. The remaining arguments and the
    result are those of `run_server_round`.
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
    """Screen and aggregate the updates, take the server's step, and encode the broadcast.

    `mix` is the aggregation rule's `mix`, or its `mix_regions` if `state` has one model per region.
    The other arguments and the result are those of `apply_updates`.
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
    """Return `mix`'s result as (update or None, state); raise HookError unless it is a pair."""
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

    `server_step` [A, P] is the change that the server's optimizer has computed, and `noise` [A, m]
    holds uniform random numbers. Some compressors forward the decoded `updates` [S, P] of the
    `clients` [S].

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


class _LazyRound(Round):
    """A `Round` that builds its field `read`, the models that the clients received, on access.

    This saves a tensor with one model per client if no strategy component reads it.
    """

    __slots__ = ()

    @property
    def read(self) -> Tensor:  # type: ignore[override]
        return self[Round._fields.index("read")][:]  # type: ignore[index]


def build_round_info(
    sim: RoundSetup,
    state: RunState,
    plan: RoundPlan,
    members: IntArray,
    chosen_model_indices: Tree = (),
    lazy_models: bool = False,
) -> Round:
    """Build the `Round` that tells server components the clients' weights, steps and learning rate.

    Args:
        sim: The run.
        state: State of the run before the round.
        plan: Plan of the round.
        members: Ids of the clients whose updates are aggregated, [S].
        chosen_model_indices: Index of the global model that each client has chosen, [S]; () unless
            clients choose among several models.
        lazy_models: Whether to stack the models that the clients received only on access. Set it in
            rounds that sum the updates instead of stacking them.
    """
    like = sim.start
    # Only steps of the shared parameters count.
    personal_steps = sim.personal_steps
    shared_steps = plan.steps_of(members) - personal_steps
    steps = torch.from_numpy(shared_steps.astype(np.float64))
    lrs = sim.compute_learning_rates(plan)[personal_steps:]
    effective_lrs = compute_effective_correction_lrs(
        sim.strategy.inner, sim.strategy.correction, torch.tensor(lrs)
    )
    weights = sim.strategy.mixing.weigh(torch.as_tensor(sim.weight_counts[members]), steps)
    scale = 1.0
    if len(plan.factors):
        # The sampler reports its probabilities, so these are importance weights.
        factors = torch.as_tensor(plan.factors[np.isin(plan.invited, members)])
        weights = factors / factors.sum()
        scale = float(plan.factors.sum())

    step_sums = torch.cumsum(effective_lrs, 0)[torch.from_numpy(shared_steps - 1)]
    values = weights, average_learning_rates(lrs), steps, step_sums, sim.widths[members]
    # With a dtype: a Python number would be rounded to float32 first.
    weights, lr, steps, step_sums, batch_sizes = copy_to_device(
        tuple(torch.as_tensor(value, dtype=like.dtype) for value in values), like.device
    )
    rows = chosen_model_indices
    if is_absent(rows):
        rows = torch.as_tensor(members)
        # A single global model needs only the number of clients.
        rows = rows if len(state.server.anchor) == 1 else copy_to_device(rows, like.device)
    start_models = build_start_models(
        sim, state.server.anchor, rows, members, round_index=plan.round_index, lazy=lazy_models
    )
    round_class = _LazyRound if isinstance(start_models, LazyRows) else Round
    return round_class(
        round_index=plan.round_index,
        read=start_models,
        weights=weights,
        fraction=compute_cohort_fraction(sim, members),
        lr=lr,
        steps=steps,
        step_sums=step_sums,
        seed=sim.server_seed if isinstance(sim, Simulation) else sim.seed,
        scale=scale,
        staleness=like.new_full((len(members),), get_round_staleness(sim)),
        batch_sizes=batch_sizes,
    )


def compute_cohort_fraction(sim: RoundSetup, members: IntArray) -> float:
    """Return `Round.fraction`: the share of the clients `members` in all clients or examples."""
    if needs_example_shares(sim.strategy.correction, sim.strategy.mixing):
        return float(sim.weight_counts[members].sum() / sim.weight_counts.sum())
    return len(members) / len(sim.clients)


def reweight_by_target_counts(sim: RoundSetup, info: Round, uploads: Upload) -> Round:
    """Return `info` with each client's weight scaled by its number of targets, and renormalized.

    Targets are the labels or tokens behind an uploaded gradient, so the gradients are averaged as
    in one combined batch. The result also has the run's gradient clipping norm and a `scale` of 1.
    If the uploads carry no target counts, as with model updates, `info` is returned unchanged.
    """
    if is_absent(uploads.targets):
        return info
    assert isinstance(sim, Simulation), "only its clients send gradients"
    shares = info.weights * uploads.targets
    weights = torch.where(shares.sum() > 0, shares / shares.sum(), info.weights)
    return info._replace(weights=weights, scale=1.0, clip_norm=sim.objective.clip_norm)


def compute_mean_lr(sim: RoundSetup, plan: RoundPlan) -> float:
    """Return the clients' learning rate, averaged over the local steps of the planned round.

    Initial steps that train only personal parameters are left out.
    """
    return average_learning_rates(sim.compute_learning_rates(plan)[sim.personal_steps :])


def average_learning_rates(rates: FloatArray) -> float:
    """Return the mean of the learning rates, without rounding error if they are all equal."""
    return float(rates[0]) if (rates == rates[0]).all() else fsum(rates) / len(rates)


def get_round_staleness(sim: RoundSetup) -> int:
    """Return the staleness of a synchronous round: 1 with overlapped communication, else 0."""
    return int(sim.strategy.timing is Timing.OVERLAPPED)


def build_start_models(
    sim: RoundSetup,
    global_models: Tensor,
    model_indices: Tensor,
    members: IntArray,
    round_index: int,
    lazy: bool,
) -> Tensor:
    """Return the models from which S clients begin their local steps, [S, P].

    Each is the global model that the client receives, unless the strategy's rule for adapters
    modifies it.

    Args:
        sim: The run.
        global_models: The server's global models, [A, P].
        model_indices: Row of `global_models` that each client receives, [S].
        members: Ids of the clients, [S].
        round_index: Index of the round.
        lazy: Whether to return `LazyRows`, which builds rows on access, if there are several global
            models.
    """

    def build_rows(places: IntArray | slice) -> Tensor:
        picked = places if isinstance(places, slice) else locate_rows(places, model_indices.device)
        return sim.compute_start_models(
            select_global_models(global_models, model_indices[picked]), members[places], round_index
        )

    if lazy and len(global_models) > 1:
        return cast(Tensor, LazyRows(np.arange(len(members)), build_rows))
    return build_rows(slice(None))
