"""Plan a cohort's steps, mini-batches and random draws, identically on every machine.

Unless `batch_order=round`, each client has a position in its sequence of batches; see
`data/clients/sequences.py`. A position is the sum of the client's steps in the ledger. The server
keeps it, so a node needs no state for it, and a repeated request gets the same batches.
"""

from dataclasses import replace
from functools import partial
from typing import cast

import numpy as np
import torch
from torch import Tensor

from fedlocal.data.clients.loaders import LoaderClients
from fedlocal.data.clients.sequences import BatchSequences
from fedlocal.data.lazy.examples import BatchRequest, draw_transform_seeds
from fedlocal.data.lazy.inputs import StreamedInputs
from fedlocal.data.target_check import iterate_target_blocks
from fedlocal.data.windows.lazy_windows import select_rows_keeping_lazy
from fedlocal.objective.augment import NoAugment
from fedlocal.objective.gradients import LocalParts
from fedlocal.objective.steps.private_gradients import SiteGradients
from fedlocal.rounds.clock.clock import Trace
from fedlocal.rounds.extensions.base import collect_round_hooks
from fedlocal.rounds.interfaces import CohortWork, RoundSetup, argsort_by_most_steps
from fedlocal.rounds.messages.formats import draw_compression_randomness
from fedlocal.rounds.run_state import Broadcast, ClientState, RoundPlan, RunState, Upload
from fedlocal.rounds.simulation import Simulation, find_lr_schedule_round
from fedlocal.slots.capabilities import DrawsEpochs, ScalesSteps
from fedlocal.slots.mixing.on_graph import map_control_variates
from fedlocal.slots.period.adaptive import find_period_of_type
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.utils.user_code import find_method_owner_with_mixin
from fedlocal.vectors.rng import Purpose, SecretKey, create_generator, derive_step_seeds
from fedlocal.vectors.rows import LazyRows
from fedlocal.vectors.trees import Tree, expand

NO_KEYS = np.zeros((0, 0), dtype=np.int64)

# Key in `RunState.extensions`; no class of an extension can have this name.
_POSITIONS_KEY = "batch positions"


def plan_local_steps(
    sim: Simulation, period_state: Tree, round_index: int, members: IntArray
) -> IntArray:
    """Return the validated number of local steps of each client in `members` in a round, [S].

    `period_state` is the state of `strategy.period`, the schedule of local steps per round.

    Raises:
        ValueError: A client would spend all steps on its personal parameters (`personal_steps`).
    """
    steps = compute_scheduled_steps(sim, period_state, round_index, members)
    has_too_few = steps <= sim.personal_steps
    if sim.personal_steps and has_too_few.any():
        raise ValueError(
            f"client {members[has_too_few][0]} takes {steps[has_too_few][0]} local steps in round"
            f" {round_index + 1}, and personal_steps={sim.personal_steps} leaves none to the"
            " shared parameters; use a longer period or fewer personal steps"
        )
    return steps


def plan_round_steps(sim: Simulation, state: RunState, members: IntArray) -> IntArray:
    """Return the local steps [S] of these clients in the next synchronous round.

    A period that has grown since the first round is cut to the steps that remain of `max_steps`.
    """
    steps = plan_local_steps(sim, state.period, state.round_index, members)
    if sim.max_steps is None or steps.max(initial=0) <= sim.max_steps - state.steps:
        return steps
    first = compute_scheduled_steps(sim, sim.strategy.period.init(), 0, members)
    # The shared parameters need a step before the upload.
    remaining = max(sim.max_steps - state.steps, sim.personal_steps + sim.strategy.delay + 1)
    return np.where(steps > first, np.minimum(steps, remaining), steps)


def compute_scheduled_steps(
    sim: Simulation, period_state: Tree, round_index: int, clients: IntArray
) -> IntArray:
    """Return how many local steps the strategy schedules for each of `clients` in a round, [S].

    `period_state` is the state of this schedule, `strategy.period`. Some schedules draw a random
    number of epochs for each client, or scale the steps by the client's speed.
    """
    steps_per_epoch = sim.epochs[clients]
    epoch_sampler = find_period_of_type(sim.strategy.period, DrawsEpochs)
    if epoch_sampler is not None and (
        hook := find_method_owner_with_mixin(epoch_sampler, "steps", DrawsEpochs)
    ):
        shares = hook.drawn_shares(epoch_sampler, sim.seed, round_index, clients)
        steps_per_epoch = steps_per_epoch * shares
    steps = sim.strategy.period.steps(period_state, round_index, steps_per_epoch)
    speed_scaler = find_period_of_type(sim.strategy.period, ScalesSteps)
    if speed_scaler is None:
        return steps
    return speed_scaler.scaled(steps, sim.once(compute_relative_speeds)[clients])


def compute_relative_speeds(sim: Simulation) -> FloatArray:
    """Return each client's mean steps per second, divided by those of the fastest client, [K]."""
    seconds = compute_mean_seconds(sim, np.ones(len(sim.clients), dtype=np.int64))
    return np.divide(seconds.min(), seconds, out=np.ones(len(seconds)), where=seconds > 0)


def compute_mean_seconds(sim: Simulation, steps: IntArray) -> FloatArray:
    """Return the mean simulated seconds in which each client takes its `steps`, [K]."""
    clock = sim.timer
    if isinstance(clock.law, Trace):
        # The only law whose mean is not 1.
        clock = replace(clock, law=Trace.of(np.mean(clock.law.rows, 0, keepdims=True)))
    else:
        clock = replace(clock, law="constant")
    return clock.compute_seconds(np.arange(len(steps)), steps, 0, sim.seed)


def restrict_plan_members(plan: RoundPlan, indices: IntArray) -> RoundPlan:
    """Return a round's plan in which only the clients at `indices` of `plan.members` train."""
    return plan._replace(members=plan.members[indices], steps=plan.steps[indices])


def build_cohort_work(
    sim: Simulation,
    plan: RoundPlan,
    lazy_noise: bool = False,
    member_indices: IntArray | None = None,
    consumed_batches: IntArray | None = None,
) -> CohortWork:
    """Prepare the mini-batches, learning rates and random numbers for a round's local training.

    The result follows from the run's seed, so it is equal on every machine.

    Args:
        sim: The run.
        plan: Plan of the round, which lists the clients that train.
        lazy_noise: Whether to draw the random numbers for compression only when they are read. They
            may take as much memory as a model per client.
        member_indices: Indices into `plan.members` of the clients that train in this process; None
            for all.
        consumed_batches: Number of mini-batches that each client of this process has consumed in
            earlier rounds; None with `batch_order=round`.
    """
    # The learning rates follow from the longest member of the whole cohort.
    learning_rates = sim.compute_learning_rates(plan)
    plan = plan if member_indices is None else restrict_plan_members(plan, member_indices)
    private = sim.objective.private is not None
    batches, poisson_sizes = _draw_batches(sim, plan, private, consumed_batches)
    indices = _apply_example_hooks(sim, plan, batches)
    reads_all = sim.strategy.reads_all_data
    full_keys = NO_KEYS
    if reads_all:
        # The seeds are [S, 1] for the S clients, or empty if the model needs no seed.
        full_keys = _derive_client_step_seeds(sim, plan, Purpose.FULL_GRADIENT, steps=1)
    draw_noise = partial(draw_uplink_randomness, sim, plan.round_index)
    return CohortWork(
        clients=plan.members,
        steps=plan.steps,
        rates=np.broadcast_to(learning_rates, (len(plan.members), len(learning_rates))),
        indices=indices,
        noise=cast(Tensor, LazyRows(plan.members, draw_noise))
        if lazy_noise
        else draw_noise(plan.members),
        full_batch=list_training_examples(sim, plan) if reads_all else [],
        draws=[]
        if _uses_unseeded_dp_sgd(sim)
        else _draw_transforms_and_prefetch(sim, plan, indices),
        keys=_derive_client_step_seeds(
            sim, plan, Purpose.PRIVACY if private else Purpose.FORWARD, len(learning_rates)
        ),
        full_keys=full_keys,
        drawn=poisson_sizes,
        personal_steps=sim.personal_steps,
        is_last=find_lr_schedule_round(sim, plan) + 1 == sim.rounds,
        label_counts=() if sim.objective.in_context is None else count_labels_per_client(sim, plan),
    )


def draw_uplink_randomness(sim: RoundSetup, round_index: int, clients: IntArray) -> Tensor:
    """Draw the uniform random numbers for the stochastic compression of these clients' uploads.

    The result has one row per client. Sender and receiver derive the same numbers from the seed.
    """
    uplink = sim.strategy.uplink
    return draw_compression_randomness(
        uplink, Purpose.UPLINK, clients, round_index, sim.seed, sim.start
    )


def count_labels_per_client(sim: Simulation, plan: RoundPlan) -> Tree:
    """Count the training labels of a round's S clients by class, [S, C]; () for float targets."""
    targets = sim.objective.y
    if targets.is_floating_point():
        return ()
    classes = max(int(targets.max()), 0) + 1
    member_examples = list_training_examples(sim, plan)
    counts = torch.zeros((len(member_examples), classes), dtype=torch.int64, device=targets.device)
    for count, rows in zip(counts, member_examples, strict=True):
        for block in iterate_target_blocks(select_rows_keeping_lazy(targets, rows)):
            # Negative targets are left out of losses.
            count += torch.bincount(block[block >= 0].flatten(), minlength=classes)
    return counts.to(sim.start.dtype)


def _draw_batches(
    sim: Simulation, plan: RoundPlan, is_dp_sgd: bool, consumed_batches: IntArray | None
) -> tuple[list[IntArray], list[IntArray]]:
    """Draw the example indices of the mini-batches of each client that trains in a round.

    DP-SGD needs Poisson sampling. `consumed_batches` is described at `build_cohort_work`.

    Returns:
        Two lists with one array per client: the indices, [local steps, batch size], and the actual
        size of each Poisson batch. The second list is empty unless Poisson batches are drawn here.
    """
    if _uses_unseeded_dp_sgd(sim):
        return [np.zeros((steps, 0), np.int64) for steps in plan.steps], []
    if is_dp_sgd:
        batches = sim.clients.poisson_batches(
            plan.members, plan.steps, sim.batch_size, sim.noise_seed, plan.round_index
        )
        sizes = [sizes for _, sizes in batches]
        if isinstance(sim.noise_seed, SecretKey):
            # The 64 bits of a step's key alone could be found by a search.
            longest = int(plan.steps.max(initial=0))
            keys = _derive_client_step_seeds(sim, plan, Purpose.SECOND_STEP_KEY, longest)
            sizes = [np.c_[one, key[: len(one)]] for one, key in zip(sizes, keys, strict=True)]
        return [indices for indices, _ in batches], sizes
    if sim.batch_order != "round":
        assert consumed_batches is not None
        sequences = sim.once(_create_batch_sequences)
        members = zip(
            plan.members.tolist(), consumed_batches.tolist(), plan.steps.tolist(), strict=True
        )
        return [sequences.draw(client, position, steps) for client, position, steps in members], []
    if sim.strategy.draws_pairs:
        return sim.clients.cohort_pairs(
            plan.members,
            plan.steps,
            sim.batch_size,
            sim.draw_seed,
            plan.round_index,
            sim.min_paired_batch_size,
        ), []
    if sim.batch_size is None and not isinstance(sim.clients, LoaderClients):
        # Every step has the same batch, which is held once.
        rows_and_steps = zip(_list_assigned_examples(sim, plan), plan.steps.tolist(), strict=True)
        return [np.broadcast_to(rows, (steps, len(rows))) for rows, steps in rows_and_steps], []
    return sim.clients.cohort_batches(
        plan.members, plan.steps, sim.batch_size, sim.draw_seed, plan.round_index
    ), []


def _uses_unseeded_dp_sgd(sim: Simulation) -> bool:
    """Return whether DP-SGD steps draw their batches and noise without the run's seed."""
    return isinstance(sim.objective.private, SiteGradients)


def count_distinct_loss_examples(
    sim: Simulation, plan: RoundPlan, consumed_batches: IntArray | None
) -> list[int]:
    """Count, for each client of a round, the distinct examples behind its mean training loss.

    A deployed client uses the count to withhold a loss over too few examples. `consumed_batches`
    holds the number of mini-batches that each client has consumed before; None with
    `batch_order=round`.
    """
    batches, _ = _draw_batches(sim, plan, sim.objective.private is not None, consumed_batches)
    stride = 2 if sim.strategy.draws_pairs else 1
    return [len(np.unique(rows[:, ::stride])) for rows in _apply_example_hooks(sim, plan, batches)]


def _apply_example_hooks(
    sim: Simulation, plan: RoundPlan, indices: list[IntArray]
) -> list[IntArray]:
    """Let the run's extensions replace the examples that clients train on, as poisoning does.

    `indices` and the result hold one array of example indices per client in `plan.members`.
    """
    for hook in sim.once(collect_round_hooks).examples:
        indices = hook(sim, plan, indices)
    return indices


def compute_cohort_gradients(
    sim: Simulation, plan: RoundPlan, models: Tensor, parts: LocalParts
) -> Tensor:
    """Compute each participating client's gradient over all of its training examples, [S, P].

    It is evaluated at the shared parameters `models` [S, P], with the personal parameters and
    buffers `parts`, whose tensors are [S, ...].
    """
    examples = list_training_examples(sim, plan)
    keys = _derive_client_step_seeds(sim, plan, Purpose.FULL_GRADIENT, steps=1)
    return sim.runner.gradients(models, parts, examples, keys)


def _derive_client_step_seeds(
    sim: Simulation, plan: RoundPlan, purpose: Purpose, steps: int
) -> IntArray:
    """Derive a random seed for each local step of each of a round's S clients, [S, steps].

    The seeds drive dropout or DP-SGD noise, and `purpose` selects an independent random stream. The
    array is empty if the steps are deterministic, or must not use the run's seed.
    """
    if _uses_unseeded_dp_sgd(sim):
        return NO_KEYS
    is_noise = purpose in (Purpose.PRIVACY, Purpose.SECOND_STEP_KEY)
    if not (sim.objective.random.in_train or is_noise):
        return NO_KEYS
    seed = sim.noise_seed if is_noise else sim.draw_seed
    return derive_step_seeds(seed, purpose, plan.members, plan.round_index, steps)


def _draw_transforms_and_prefetch(
    sim: Simulation, plan: RoundPlan, indices: list[IntArray]
) -> list[IntArray]:
    """Draw each example's random augmentation, and prefetch inputs that are read on demand.

    `indices` holds each client's example indices for the round, [local steps, batch size].

    Returns:
        One array per client, [local steps, batch size, n]: the augmentation's parameters and, for
        inputs read on demand, a seed for the dataset's transform. [] if neither applies.
    """
    inputs = sim.objective.x
    augment = sim.objective.augment
    augmentations: list[IntArray] = []
    if augment != NoAugment():
        height, width = inputs.shape[-2:]
        for client, batches in zip(plan.members, indices, strict=True):
            rng = create_generator(sim.seed, Purpose.AUGMENTATION, int(client), plan.round_index)
            steps, batch_size = batches.shape[:2]
            augmentations.append(augment.draw(rng, steps, batch_size, (height, width)))
    if not isinstance(inputs, StreamedInputs):
        return augmentations
    seeds = [
        draw_transform_seeds(sim.seed, client, plan.round_index, batches)
        for client, batches in zip(plan.members.tolist(), indices, strict=True)
    ]
    # A step with two mini-batches has their examples interleaved.
    halves = 2 if sim.strategy.draws_pairs else 1

    def list_requests(member: int) -> list[BatchRequest]:
        return [
            BatchRequest(rows[half::halves], step_seeds[half::halves])
            for rows, step_seeds in zip(indices[member], seeds[member], strict=True)
            for half in range(halves)
        ]

    inputs.prefetch_batches([list_requests(row) for row in argsort_by_most_steps(plan.steps)])
    seed_columns = [member_seeds[..., None] + 1 for member_seeds in seeds]
    if not augmentations:
        return seed_columns
    return [np.concatenate(pair, -1) for pair in zip(augmentations, seed_columns, strict=True)]


def list_training_examples(sim: Simulation, plan: RoundPlan) -> list[IntArray]:
    """Return the indices of all examples that each client in `plan.members` trains on.

    Replacements by extensions, such as poisoned examples, are applied. Do not modify the arrays.
    """
    return _apply_example_hooks(sim, plan, _list_assigned_examples(sim, plan))


def _list_assigned_examples(sim: Simulation, plan: RoundPlan) -> list[IntArray]:
    """Return the example indices that the data partition gives each client in `plan.members`.

    The arrays may be the partition's own, so do not modify them.
    """
    member_chunks = (sim.clients.chunks[client] for client in plan.members.tolist())
    return [chunks[0] if len(chunks) == 1 else np.concatenate(chunks) for chunks in member_chunks]


def train_cohort(
    sim: Simulation, states: ClientState, broadcast: Broadcast, work: CohortWork
) -> tuple[ClientState, Upload]:
    """Train a round's S clients; return their next states and uploads, every tensor [S, ...].

    The tensors of `states` are [S, ...] too. The model and the `PerClient` values of `broadcast`
    have one row per client; its other tensors are common to all clients.
    """
    return sim.runner.run(states, add_client_axis_to_broadcast(broadcast), work)


def add_client_axis_to_broadcast(broadcast: Broadcast) -> Broadcast:
    """Give every tensor of the server's message a leading client axis, without copying it."""
    controls = (broadcast.inner, broadcast.correction, broadcast.buffers)
    count = len(broadcast.model)
    inner, correction, buffers = map_control_variates(
        lambda rows: rows, controls, shared_fn=lambda t: expand(t, count)
    )
    return Broadcast(broadcast.model, inner, correction, buffers)


def get_consumed_batch_counts(
    sim: Simulation, state: RunState, client_ids: IntArray
) -> IntArray | None:
    """Return how many mini-batches each client in `client_ids` has consumed so far, [S].

    Each client resumes its endless sequence of mini-batches at this position. The result is None
    with `batch_order=round`, which draws the batches of each round independently.
    """
    return None if sim.batch_order == "round" else _get_all_consumed_counts(sim, state)[client_ids]


def add_consumed_batches(
    sim: Simulation, state: RunState, clients: IntArray | int, steps: IntArray | int
) -> RunState:
    """Return the run's state with `steps` added to the clients' counts of consumed mini-batches.

    With `batch_order=round` no counts are kept, and the state is returned unchanged.
    """
    if sim.batch_order == "round":
        return state
    positions = _get_all_consumed_counts(sim, state).copy()
    np.add.at(positions, clients, steps)
    return state._replace(extensions={**dict(state.extensions), _POSITIONS_KEY: positions})


def _get_all_consumed_counts(sim: Simulation, state: RunState) -> IntArray:
    """Return how many mini-batches each of the run's K clients has consumed so far, [K]."""
    if _POSITIONS_KEY in state.extensions:
        return state.extensions[_POSITIONS_KEY]
    return np.zeros(len(sim.clients), np.int64)


def _create_batch_sequences(sim: Simulation) -> BatchSequences:
    """Create each client's reproducible sequence of mini-batches, which spans all rounds."""
    smallest_half = sim.min_paired_batch_size if sim.strategy.draws_pairs else 0
    return BatchSequences(sim.clients, sim.batch_size, sim.batch_order, sim.seed, smallest_half)
