"""The clients of this process: deliver a broadcast to them, then train or evaluate them."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property, partial
from operator import attrgetter, itemgetter

import numpy as np
import torch
from torch import Tensor

from fedlocal.objective.gradients import Batch, LocalParts
from fedlocal.objective.loss_context import ClientContext
from fedlocal.objective.precision import use_product_precision
from fedlocal.rounds.client.client import add_optimizer_state_if_small
from fedlocal.rounds.cohorts.client_table import ClientTable
from fedlocal.rounds.cohorts.cohort import (
    build_cohort_work,
    compute_cohort_gradients,
    count_labels_per_client,
    get_consumed_batch_counts,
    list_training_examples,
    restrict_plan_members,
    train_cohort,
)
from fedlocal.rounds.evaluations.client_scores import compute_training_losses, score_clients
from fedlocal.rounds.evaluations.evaluated_model import (
    choose_best_model_per_client,
    derive_client_models,
    derive_personalized_models,
    has_per_client_models,
    plan_evaluation,
)
from fedlocal.rounds.evaluations.scoring import ClientScore
from fedlocal.rounds.interfaces import RoundSetup
from fedlocal.rounds.run_state import (
    Answers,
    Broadcast,
    ClientState,
    PersonalState,
    RoundPlan,
    RunState,
    ServerState,
    Upload,
    select_global_models,
)
from fedlocal.rounds.server import build_start_models
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots import Timing
from fedlocal.slots.capabilities import BatchGradient, LearnsOnReceipt
from fedlocal.slots.mixing.on_graph import map_control_variates
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.utils.machine.buffer_pool import remap_if_all_zero
from fedlocal.vectors.rng import Purpose, create_generator
from fedlocal.vectors.rows import LazyRows, assemble_rows
from fedlocal.vectors.running_sums import is_too_large_to_stack, split_row_indices
from fedlocal.vectors.transfers import copy_to_device
from fedlocal.vectors.trees import Tree, expand, is_absent, leaves, stack, take, tree_map

ALL = slice(None)


@dataclass(frozen=True)
class InProcessPopulation:
    """Trains and evaluates all clients of a simulation in this process.

    The clients' states are not stored here, but in the `ClientTable` of the run's state.

    Attributes:
        spill: Folder to which client states are offloaded; None keeps them in memory.
    """

    spill: str | None = None

    def init(self, sim: Simulation) -> ClientTable:
        """Return a table in which every client has the initial state."""
        initial_state = add_optimizer_state_if_small(
            sim.init_client_state(), sim.strategy, sim.start, len(sim.clients)
        )
        return ClientTable.of(tree_map(remap_if_all_zero, initial_state), len(sim.clients))

    def train(
        self, sim: Simulation, state: RunState, plan: RoundPlan
    ) -> tuple[ClientTable, Answers]:
        """Train the plan's members; return the updated table and the replies of all members."""
        if len(plan.members) == 0:
            empty = sim.start.new_zeros(0, 0)
            return state.clients, Answers(plan.members, plan.invited, uploads=None, noise=empty)
        positions = get_consumed_batch_counts(sim, state, plan.members)
        states, uploads, noise = build_broadcast_receivers(sim, state, plan).train(positions)
        answers = Answers(plan.members, plan.invited, uploads, noise)
        return state.clients.put(plan.members, states, self.spill), answers

    def revert(self, clients: ClientTable, before: ClientTable, ids: IntArray) -> ClientTable:
        """Restore the states of the clients `ids` from the table `before`."""
        return clients.put(ids, before.take(ids), self.spill)

    def compute_gradients(
        self, sim: Simulation, state: RunState, plan: RoundPlan
    ) -> tuple[IntArray, Tensor]:
        """Return all members' ids, [S], and full-batch gradients at the global model, [S, P]."""
        parts = (
            (rows, group.compute_gradients())
            for rows, group in iterate_member_chunks(sim, state, plan)
        )
        return plan.members, assemble_rows(parts, len(plan.members))

    def compute_losses(self, sim: Simulation, state: RunState, ids: IntArray) -> FloatArray:
        """Return each given client's training loss at the model that it would receive, [D]."""
        groups = _group_for_evaluation(sim, state, ids)
        return np.concatenate([group.compute_losses() for _, group in groups])

    def collect_models(self, sim: Simulation, state: RunState) -> Tensor:
        """Return each client's model after the last synchronization, [K, P]."""
        everyone = np.arange(len(sim.clients))
        if has_per_client_models(sim):
            groups = _group_for_evaluation(sim, state, everyone)
            parts = ((rows, group.compute_models()) for rows, group in groups)
            return assemble_rows(parts, len(everyone))
        # Clients that evaluate the broadcast need no state.
        ids = torch.arange(len(everyone), device=sim.start.device)
        return select_global_models(state.server.anchor, ids)

    def collect_personal_parts(self, sim: Simulation, state: RunState) -> Tree:
        """Return all clients' personal parameters and buffers, [K, ...]; `LazyRows` if large."""
        parts = self.read_parts_lazily(sim, state)
        size = sum(tensor.numel() for tensor in leaves(state.clients.fresh.personal))
        return parts if is_too_large_to_stack(len(parts), size) else parts[:]

    def read_parts_lazily(self, sim: Simulation, state: RunState) -> LazyRows:
        """Return the clients' personal model parts, which are read from the table on demand."""
        table = state.clients.only(attrgetter("personal"))

        def read_parts(ids: IntArray) -> LocalParts:
            return build_personal_params_and_buffers(
                table.take(ids), state.server.buffers, len(ids)
            )

        return LazyRows(np.arange(len(sim.clients)), read_parts)

    def compute_scores(
        self, sim: Simulation, state: RunState, ids: IntArray
    ) -> dict[int, ClientScore]:
        """Evaluate the given clients on their test examples; return the scores by client id."""
        groups = _group_for_evaluation(sim, state, ids)
        scores = [score for _, group in groups for score in group.compute_scores()]
        return dict(zip(ids.tolist(), scores, strict=True))


def offload_server_tables(sim: RoundSetup, server: ServerState) -> ServerState:
    """Return the server state with the aggregation rule's per-client tables offloaded to disk.

    The tables go to the run's `spill` folder, like the client states. Without that folder, `server`
    is returned unchanged.
    """
    spill = sim.population.spill if isinstance(sim.population, InProcessPopulation) else None
    if spill is None:
        return server

    def offload(leaf: Tree) -> Tree:
        return leaf.in_files(spill) if isinstance(leaf, ClientTable) else leaf

    return server._replace(mixing=tree_map(offload, server.mixing))


def build_broadcast_receivers(
    sim: Simulation, state: RunState, plan: RoundPlan
) -> BroadcastReceivers:
    """Hand the server's current broadcast to the clients `plan.members`, within this process.

    The returned object can train or evaluate these clients, each from its global model. Their
    states are loaded only when needed.
    """
    server = state.server
    rows = copy_to_device(torch.from_numpy(plan.members), sim.start.device)
    broadcast = Broadcast(server.anchor, server.inner, server.correction, server.buffers)
    take_states = partial(state.clients.take, plan.members)
    return BroadcastReceivers(sim, plan, take_states, broadcast, rows)


def iterate_member_chunks(
    sim: Simulation, state: RunState, plan: RoundPlan
) -> Iterator[tuple[IntArray, BroadcastReceivers]]:
    """Split the clients `plan.members` into chunks that are small enough to process at once.

    Yields:
        A chunk's indices in `plan.members`, and its clients paired with the server's broadcast.
    """
    for rows in split_row_indices(len(plan.members), len(sim.start)):
        yield rows, build_broadcast_receivers(sim, state, restrict_plan_members(plan, rows))


def _group_for_evaluation(
    sim: Simulation, state: RunState, ids: IntArray
) -> Iterable[tuple[IntArray, BroadcastReceivers]]:
    """Split the clients `ids` into groups whose models are small enough to evaluate at once.

    If all clients evaluate the same model, they form a single group.

    Returns:
        For each group, its indices in `ids`, and its clients paired with the server's broadcast.
    """
    plan = plan_evaluation(state, ids)
    differ = has_per_client_models(sim) or sim.has_personal or sim.strategy.companion is not None
    if differ or sim.evaluate.fine_tune_steps or len(state.server.anchor) > 1:
        return iterate_member_chunks(sim, state, plan)
    return [(np.arange(len(ids)), build_broadcast_receivers(sim, state, plan))]


@dataclass(frozen=True, eq=False)
class BroadcastReceivers:
    """A group of S clients with the server's broadcast, from which they can train or evaluate.

    Attributes:
        sim: The run.
        plan: Plan of the round, in which `members` are the ids of these clients.
        take_states: Loads the clients' states. It is called only if they are needed.
        broadcast: The broadcast, with all global models that this process holds, [R, P].
        rows: Index in `broadcast.model` of each client's global model, [S], unless clients choose a
            model themselves.
    """

    sim: Simulation
    plan: RoundPlan
    take_states: Callable[[], ClientState]
    broadcast: Broadcast
    rows: Tensor

    @cached_property
    def states(self) -> ClientState:
        """States of the members, every tensor [S, ...]."""
        return self.take_states()

    @cached_property
    def personal_parts(self) -> LocalParts:
        """Personal parameters and buffers of the members' models, every tensor [S, ...]."""
        personal = self.states.personal if self.sim.has_personal else PersonalState()
        return build_personal_params_and_buffers(
            personal, self.broadcast.buffers, len(self.plan.members)
        )

    @cached_property
    def model_indices(self) -> Tensor:
        """Index of the global model that each member starts from, [S]."""
        if not self.sim.strategy.mixing.clients_choose:
            return self.rows
        return choose_best_model_per_client(
            self.sim, self.broadcast.model, self.plan, self.personal_parts
        )

    @property
    def choice(self) -> Tree:
        """Index of the global model that each member has chosen, [S]; () unless clients choose."""
        return self.model_indices if self.sim.strategy.mixing.clients_choose else ()

    @property
    def received_models(self) -> Tensor:
        """Model that each member has received, [S, P]."""
        return select_global_models(self.broadcast.model, self.model_indices)

    def train(self, positions: IntArray | None) -> tuple[ClientState, Upload, Tensor]:
        """Return the members' next states, their uploads, and the uploads' encoding noise.

        `positions` is the members' result of `get_consumed_batch_counts`.
        """
        work = build_cohort_work(self.sim, self.plan, consumed_batches=positions)
        starts = self.build_start_broadcast()
        states = self.prepare_states(self.states, starts.model, np.arange(len(work.clients)))
        states, uploads = train_cohort(self.sim, states, starts, work)
        return states, self.with_choice(uploads), work.noise

    def prepare_states(self, states: ClientState, models: Tree, indices: IntArray) -> ClientState:
        """Train some members' personalized models if the strategy does so before local steps.

        Args:
            states: The stored states of these members, every tensor [n, ...].
            models: The models of `build_start_broadcast` for all members, [S, P].
            indices: Indices of these members, [n].
        """
        strategy = self.sim.strategy
        if not isinstance(strategy.companion, LearnsOnReceipt):
            return states
        received, _ = torch.vmap(strategy.mixing.begin)(states.mixing, models[indices])
        parts = build_personal_params_and_buffers(
            states.personal, self.broadcast.buffers, len(indices)
        )
        plan = restrict_plan_members(self.plan, indices)
        return personalize_on_receipt(self.sim, plan, states, received, parts)

    def build_start_broadcast(self, lazy: bool = False) -> Broadcast:
        """Return the broadcast with each member's model and `PerClient` controls, [S, ...].

        With `lazy`, models that differ between members are built on demand, as `LazyRows`.
        """
        starts = build_start_models(
            self.sim,
            global_models=self.broadcast.model,
            model_indices=self.model_indices,
            members=self.plan.members,
            round_index=self.plan.round_index,
            lazy=lazy,
        )
        control = map_control_variates(lambda rows: rows[self.rows], self.broadcast.correction)
        return self.broadcast._replace(model=starts, correction=control)

    def with_choice(self, uploads: Upload, indices: IntArray | slice = ALL) -> Upload:
        """Return the uploads of the members at these indices, with their `choice` added."""
        if is_absent(self.choice):
            return uploads
        return uploads._replace(choice=tree_map(itemgetter(indices), self.choice))

    def compute_gradients(self) -> Tensor:
        """Return each member's gradient over all of its examples, [S, P]."""
        return compute_cohort_gradients(
            self.sim, self.plan, self.received_models, self.personal_parts
        )

    def compute_models(self) -> Tensor:
        """Return the evaluated model of each member, [S, P]."""
        strategy = self.sim.strategy
        if not has_per_client_models(self.sim) or strategy.timing is Timing.ASYNCHRONOUS:
            return self.received_models
        return derive_client_models(strategy, self.states, self.received_models)

    def compute_losses(self) -> FloatArray:
        """Return the loss of each member's model on all of the member's training examples, [S]."""
        return compute_training_losses(
            self.sim, self.plan, self.compute_models(), self.personal_parts
        )

    def compute_scores(self) -> list[ClientScore]:
        """Evaluate the members on their own test examples."""
        sim = self.sim
        plan = self.plan
        models = self.compute_models()
        parts = self.personal_parts
        personalized = None
        if sim.strategy.companion is not None:
            states = personalize_on_receipt(sim, plan, self.states, models, parts)
            personalized = derive_personalized_models(sim.strategy.companion, states, models, parts)
        return score_clients(
            sim, plan.members, models, parts, plan.round_index, plan.first_step, personalized
        )


def build_personal_params_and_buffers(
    states: PersonalState, averaged_buffers: Tree, count: int
) -> LocalParts:
    """Return the personal parameters and the model buffers of `count` clients, each [count, ...].

    Both come from the clients' stacked `states` if `averaged_buffers` is (). Otherwise every client
    gets `averaged_buffers` [B], the buffers that the server has averaged.
    """
    if is_absent(averaged_buffers):
        return states.parts
    return LocalParts(states.params, expand(averaged_buffers, count))


def personalize_on_receipt(
    sim: Simulation,
    plan: RoundPlan,
    states: ClientState,
    received_models: Tensor,
    parts: LocalParts,
) -> ClientState:
    """Train the personalized models (companions) of S clients when the global model arrives.

    Only a `LearnsOnReceipt` component does this, such as that of FedALA. The number of steps may
    depend on the losses, so clients learn eagerly and one at a time. `received_models` is [S, P],
    and the tensors of `states` and of `parts`, the personal parameters and buffers, are [S, ...].
    """
    companion = sim.strategy.companion
    if not isinstance(companion, LearnsOnReceipt) or len(plan.members) == 0:
        return states

    def train_member(row: int) -> Tree:
        state, model, member_parts = take((states, received_models, parts), row)
        member_plan = restrict_plan_members(plan, np.array([row]))
        context = ()
        if sim.objective.in_context is not None:
            label_counts = take(count_labels_per_client(sim, member_plan), 0)
            context = ClientContext(model, state.previous, member_parts, label_counts)
        draw = partial(_sample_batch_gradient_functions, sim, member_plan, member_parts, context)
        return companion.learn(state.companion.state, model, draw)

    with use_product_precision(sim.objective.precision):
        learned = stack([train_member(row) for row in range(len(plan.members))])
    return states._replace(companion=states.companion._replace(state=learned))


def _sample_batch_gradient_functions(
    sim: Simulation, plan: RoundPlan, parts: LocalParts, context: Tree, fraction: float
) -> list[BatchGradient]:
    """Sample a fraction of the examples of the plan's only client, in at least one mini-batch.

    The fraction is rounded down to whole mini-batches. `context` holds any extra inputs of the
    loss.

    Returns:
        Functions that map shared parameters [P] to the gradient and the loss on their mini-batch.
    """
    client = int(plan.members[0])
    (examples,) = list_training_examples(sim, plan)
    rng = create_generator(sim.seed, Purpose.COMPANION, client, plan.round_index)
    batch_size = min(int(sim.widths[client]), len(examples))
    num_batches = max(int(fraction * len(examples)) // batch_size, 1)
    sample = rng.permutation(examples)[: num_batches * batch_size]
    rows = np.sort(sample.reshape(num_batches, batch_size))
    to_device = partial(torch.as_tensor, device=sim.start.device)

    def compute_gradient(indices: Tensor, x: Tensor) -> tuple[Tensor, Tensor]:
        key = to_device(rng.integers(2**62)) if sim.objective.random.in_train else ()
        grad = sim.objective.gradient(x, parts, Batch(indices, key=key, known=context))
        return grad.shared, grad.loss

    return [partial(compute_gradient, indices) for indices in to_device(rows)]
