"""Train the clients of one node, so that the server counts each client round exactly once.

A request names the round from whose state each client continues; see `store.py`. Only the states of
a round's members are read and move to the run's device, unless the store holds them there.
"""

from collections.abc import Callable, Generator, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import cached_property, partial
from typing import NamedTuple, Protocol, cast

import numpy as np
import torch
from flwr.app import RecordDict
from torch import Tensor

from fedlocal.builders.image_format import ImageFormat
from fedlocal.data.tables.preparation import Preparation
from fedlocal.flower.limits.settings import Limits
from fedlocal.flower.node.request import NodeRequest, OwnSite
from fedlocal.flower.node.store import MODEL, DamagedState, NodeStore, States
from fedlocal.flower.protocol.records import CLIENT, NO_ROUND, Delivery, StateKey, TrainRequest
from fedlocal.flower.secure.masks import Masker
from fedlocal.methods.simulation import AnySimulation
from fedlocal.rounds.cohorts.cohort import add_client_axis_to_broadcast, build_cohort_work
from fedlocal.rounds.cohorts.memory_needs import list_old_state_readers
from fedlocal.rounds.cohorts.population import BroadcastReceivers
from fedlocal.rounds.evaluations.scoring import ClientScore
from fedlocal.rounds.interfaces import GroupRunner, TrainedGroup, argsort_by_most_steps
from fedlocal.rounds.messages.packing import ALIGNMENT
from fedlocal.rounds.messages.payload import unpack_broadcast, unpack_model
from fedlocal.rounds.run_state import Broadcast, ClientState, Upload
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots.compress.shifted import get_model_from_downlink_state
from fedlocal.slots.mixing.on_graph import map_control_variates
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.rows import LazyRows, StackBuilder, pick_rows
from fedlocal.vectors.running_sums import is_too_large_to_stack
from fedlocal.vectors.trees import Tree, is_present, leaves, stack, take, tree_map

# Takes the indices [n] of some members, their uploads [n, ...] and their encoding noise.
UploadReceiver = Callable[[IntArray, tuple[Upload, Tensor]], None]
# Returns the stacked states [n, ...] of the members with these indices [n].
StateReader = Callable[[IntArray], ClientState]


class StaleError(ValueError):
    """Raised if the server sends a model delta, but the node lacks the previous round's model."""


class LostError(ValueError):
    """Raised if a node no longer has the client state from which the server asks it to continue."""


@dataclass(frozen=True, eq=False)
class _HeldRow:
    """The `HeldState` of a strategy's client: a row of stacked states."""

    stacked: ClientState
    row: int
    nbytes: int

    @property
    def state(self) -> ClientState:
        return take(self.stacked, self.row)

    def copy(self) -> _HeldRow:
        rows = take(self.stacked, slice(self.row, self.row + 1))
        clone = partial(Tensor.clone, memory_format=torch.contiguous_format)
        return _HeldRow(tree_map(clone, rows), 0, self.nbytes)

    def serialize(self) -> bytes:
        return b"".join(leaf.detach().cpu().numpy().tobytes() for leaf in leaves(self.state))


@dataclass(frozen=True, eq=False)
class BaseNode[Sim: AnySimulation]:
    """The run, clients and local data of one Flower node, for either kind of method.

    Attributes:
        sim: The run's model, data and method, built as for a simulation in one process.
        clients: Ids of its clients, sorted, [n].
        outline: JSON summary of its data's columns, classes and scaling, on which all nodes agree.
        data_digest: Digest of its local data, which never leaves the node; "" without local data.
        preprocessing: Preprocessing of its table; None for other data.
        is_masked: Whether the run uses secure aggregation.
        image_format: Size and scaling of its images; None for other data.
    """

    sim: Sim
    clients: IntArray
    outline: str = ""
    data_digest: str = ""
    preprocessing: Preparation | None = None
    is_masked: bool = False
    image_format: ImageFormat | None = None


@dataclass(frozen=True, eq=False)
class Node(BaseNode[Simulation]):
    """Trains and evaluates a node's clients with a `Strategy`; their states are in a `NodeStore`.

    Attributes:
        resets_corrections: Whether the clients continue with their initial control variates.
    """

    resets_corrections: bool = False

    @property
    def model_indices(self) -> IntArray:
        """Indices of the global models that the node's clients receive."""
        shared = self.sim.messages.num_shared_models
        return np.arange(shared) if shared else self.clients

    @cached_property
    def initial_client_state(self) -> ClientState:
        """A client's state before its first round, in host memory."""
        return tree_map(Tensor.cpu, self.sim.once(Simulation.init_client_state))

    @cached_property
    def initial_global_model(self) -> Tree:
        """The first copy of a global model, to which the node applies the server's deltas.

        It is () if the server always sends full models. With shifted downlink compression, the
        compressor's reference vector (its shift) is included.
        """
        first, _ = self.sim.messages.whole.sample
        return tree_map(Tensor.cpu, first) if self.sim.messages.can_send_deltas else ()

    def train(
        self,
        store: NodeStore,
        delivery: Delivery,
        positions: IntArray | None = None,
        start_sums: Callable[[Tree], UploadReceiver] | None = None,
    ) -> tuple[States, Upload | None]:
        """Decode the server's broadcast, and train the requested clients for one round.

        Args:
            store: Gets the new states that it can hold. Nothing is written to it.
            delivery: The round's plan and the broadcast.
            positions: Each client's position in its batch sequence; None with `batch_order=round`.
            start_sums: Returns the receiver of each group's uploads, given the global models that
                the clients have chosen. None stacks the uploads instead.

        Returns:
            The new states to write, and the stacked uploads; None if summed or without clients.

        Raises:
            ValueError: A payload is damaged.
            StaleError: The node lacks the global model to which a delta refers.
            LostError: The node has lost a client's state.
        """
        plan = delivery.plan
        broadcast = self._decode_broadcast(store, delivery)
        states = dict[StateKey, bytes]()
        if is_present(self.initial_global_model):
            states |= _pack_states(MODEL, delivery.model_indices, plan.round_index, broadcast.model)
        if len(plan.members) == 0:
            return states, None
        cohort = self._build_receivers(store, delivery, broadcast)
        stacked = StackBuilder(len(plan.members), argsort_by_most_steps(plan.steps))
        put_in_sums = start_sums and start_sums(cohort.choice)
        with closing(self._train_in_groups(store, delivery, cohort, positions)) as groups:
            for group in groups:
                if self._keeps_client_states:
                    states |= self._hold_or_pack(store, delivery, group)
                if put_in_sums is None:
                    stacked.put(group.rows, group.uploads)
                else:
                    put_in_sums(group.rows, (group.uploads, group.noise))
                # Free it before the next group trains.
                del group
        return states, stacked.rows

    def _train_in_groups(
        self,
        store: NodeStore,
        delivery: Delivery,
        cohort: BroadcastReceivers,
        positions: IntArray | None,
    ) -> Generator[TrainedGroup]:
        """Yield the results of a cohort that is too large to stack by group, and others at once."""
        sim = self.sim
        everyone = np.arange(len(cohort.plan.members))
        is_large = len(everyone) > 1 and is_too_large_to_stack(len(everyone), len(sim.start))
        if not (is_large and isinstance(sim.runner, GroupRunner)):
            yield TrainedGroup(everyone, *cohort.train(positions))
            return
        read_states = self._open_counted_states(store, delivery)
        work = build_cohort_work(sim, cohort.plan, lazy_noise=True, consumed_batches=positions)
        starts = add_client_axis_to_broadcast(cohort.build_start_broadcast(lazy=True))
        states = LazyRows(
            everyone, lambda rows: cohort.prepare_states(read_states(rows), starts.model, rows)
        )
        with closing(sim.runner.trained_groups(states, starts, work)) as groups:
            for group in groups:
                yield group._replace(uploads=cohort.with_choice(group.uploads, group.rows))
                del group

    def _hold_or_pack(self, store: NodeStore, delivery: Delivery, group: TrainedGroup) -> States:
        """Let the store hold a group's new states; return those that it refuses, serialized."""
        plan = delivery.plan
        members = plan.members[group.rows]
        counted = delivery.counted_rounds[group.rows].tolist()
        # Otherwise the server never returns to an earlier state, as one process does not.
        may_revert = self.sim.once(list_old_state_readers) or self.sim.objective.writes.needs_watch
        nbytes = sum(leaf.nbytes for leaf in leaves(group.states)) // len(members)
        refused = []
        for row, client in enumerate(members.tolist()):
            key = CLIENT, client, plan.round_index
            kept_round = counted[row] if may_revert else None
            if not store.hold(key, _HeldRow(group.states, row, nbytes), kept_round):
                refused.append(row)
        if not refused:
            return {}
        states = pick_rows(group.states, np.array(refused))
        return _pack_states(CLIENT, members[refused], plan.round_index, states)

    def compute_gradients(self, store: NodeStore, delivery: Delivery) -> Tensor:
        """Compute each requested client's full-batch gradient at the received model, [S, P].

        Raises:
            ValueError: A payload is broken.
        """
        plan = delivery.plan
        like = self.sim.start
        if len(plan.members) == 0:
            return like.new_zeros(0, len(like))
        models = [
            unpack_model(self.sim.messages.model, data, int(row), plan.round_index, like)
            for data, row in zip(delivery.payloads, delivery.model_indices, strict=True)
        ]
        broadcast = Broadcast(_stack_rows(*models), (), ())
        return self._build_receivers(store, delivery, broadcast).compute_gradients()

    def compute_start_models(self, store: NodeStore, delivery: Delivery) -> Tensor:
        """Return the model from which each requested client would start the next round, [S, P]."""
        return self.receive_broadcast(store, delivery).compute_models()

    def score_clients(self, store: NodeStore, delivery: Delivery) -> list[ClientScore]:
        """Evaluate each requested client's model on that client's test examples."""
        return self.receive_broadcast(store, delivery).compute_scores()

    def receive_broadcast(self, store: NodeStore, delivery: Delivery) -> BroadcastReceivers:
        """Decode the broadcast and pair it with the requested clients."""
        return self._build_receivers(store, delivery, self._decode_broadcast(store, delivery))

    def _build_receivers(
        self, store: NodeStore, delivery: Delivery, broadcast: Broadcast
    ) -> BroadcastReceivers:
        """Pair the requested clients with a decoded broadcast; their states load lazily."""
        rows = self._to_device(
            torch.from_numpy(delivery.model_indices.searchsorted(delivery.plan.members))
        )
        broadcast = broadcast._replace(model=get_model_from_downlink_state(broadcast.model))
        states = partial(self.read_counted_states, store, delivery)
        return BroadcastReceivers(self.sim, delivery.plan, states, broadcast, rows)

    def _decode_broadcast(self, store: NodeStore, delivery: Delivery) -> Broadcast:
        """Decode a request's payloads into one broadcast with stacked global models, [R, P]."""
        index = delivery.plan.round_index
        is_whole = delivery.has_full_models
        broadcasts = []
        for data, row in zip(delivery.payloads, delivery.model_indices.tolist(), strict=True):
            previous = None if is_whole else self._read_global_model(store, row, index - 1)
            broadcasts.append(unpack_broadcast(self.sim, data, row, index, previous))
            # The previous model must not add to the peak memory of the stack below.
            del previous
        models = tree_map(_stack_rows, *(one.model for one in broadcasts))
        control = map_control_variates(_stack_rows, *(one.correction for one in broadcasts))
        return broadcasts[0]._replace(model=models, correction=control)

    def _read_global_model(self, store: NodeStore, row: int, round_index: int) -> Tree:
        """Return the node's copy of a global model after the broadcast of this round."""
        if round_index == NO_ROUND:
            data = None
        elif (data := store.read((MODEL, row, round_index))) is None:
            raise StaleError(
                f"the server sent the model's change since round {round_index}, but this node has"
                " no copy of the global model from that round"
            )
        return self._to_device(take(_unpack_states([data], self.initial_global_model), 0))

    @property
    def _keeps_client_states(self) -> bool:
        # With masks, a site must also remember which data it has used.
        return self.is_masked or any(True for _ in leaves(self.initial_client_state))

    def read_counted_states(self, store: NodeStore, delivery: Delivery) -> ClientState:
        """Return the requested clients' states after their last round that the server counted.

        Every tensor has the shape [S, ...], and is on the run's device.
        """
        return self._open_counted_states(store, delivery)(np.arange(len(delivery.plan.members)))

    def _open_counted_states(self, store: NodeStore, delivery: Delivery) -> StateReader:
        """Read the members' serialized states, and return a reader that any thread may call."""
        initial = self.initial_client_state
        if not self._keeps_client_states:
            return lambda rows: initial
        keys = delivery.list_counted_states()
        stored = {
            key: store.read(key) for key in keys if key[2] != NO_ROUND and not store.find_held(key)
        }
        if lost := [client for (_, client, _), data in stored.items() if data is None]:
            raise LostError(f"this node has lost the state that clients {lost} keep between rounds")

        def find_on_device(key: StateKey) -> ClientState:
            if key[2] == NO_ROUND:
                return self.sim.once(Simulation.init_client_state)
            return cast(_HeldRow, store.find_held(key)).state

        def read_states(rows: IntArray) -> ClientState:
            wanted = [keys[row] for row in rows.tolist()]
            serialized = [stored[key] for key in wanted if key in stored]
            states = self._to_device(_unpack_states(serialized, initial)) if serialized else initial
            if len(serialized) < len(wanted):
                loaded = (take(states, row) for row in range(len(serialized)))
                states = stack([next(loaded) if k in stored else find_on_device(k) for k in wanted])
            if self.resets_corrections:
                correction = _unpack_states([None] * len(wanted), initial.correction)
                return states._replace(correction=self._to_device(correction))
            return states

        return read_states

    def _to_device(self, tree: Tree) -> Tree:
        return tree_map(lambda t: t.to(self.sim.start.device), tree)


class SiteTask(NamedTuple):
    """A training or evaluation request, with everything that a site needs to handle it.

    Attributes:
        message: The raw message, with the node's settings.
        request: The request decoded from that message.
        store: The stored states of the node's clients.
        masker: The site's secure aggregation keys; None without secure aggregation.
        site: The site's name, folders and rules.
        limits: The site's limits on what it releases.
    """

    message: NodeRequest
    request: TrainRequest
    store: NodeStore
    masker: Masker | None
    site: OwnSite
    limits: Limits


class Response(NamedTuple):
    """The result of handling a request on a node.

    Attributes:
        reply: The content of the reply to the server.
        states: After training, the new states to store; otherwise None.
        losses: After training, the clients' local losses, if known.
        scores: After an evaluation, each client's scores on its local test examples.
    """

    reply: RecordDict
    states: States | None = None
    losses: Sequence[float] = ()
    scores: Sequence[ClientScore] = ()


class Responder(Protocol):
    """Interface by which a node trains, evaluates and saves final models for the server."""

    def respond(self, task: SiteTask) -> Response:
        """Train or evaluate the requested clients."""
        ...

    def save_models(self, task: SiteTask) -> None:
        """Save the final global model, or the clients' personal models, in the site's folder."""
        ...


def _pack_states(kind: str, ids: IntArray, round_index: int, stacked: Tree) -> States:
    """Serialize each row of stacked states as the bytes of its tensors, one after the other."""
    arrays = [leaf.detach().cpu().numpy() for leaf in leaves(stacked)]
    return {
        (kind, one, round_index): b"".join(array[row].tobytes() for array in arrays)
        for row, one in enumerate(ids.tolist())
    }


def _unpack_states(rows: Sequence[bytes | None], initial: Tree) -> Tree:
    """Stack serialized states that have the shapes of `initial`, which stands in for None."""
    size = sum(leaf.nbytes for leaf in leaves(initial))
    if any(len(data) != size for data in rows if data is not None):
        raise DamagedState("this node has stored a state that does not fit the run")
    offset = 0

    def stack_leaf(like: Tensor) -> Tensor:
        nonlocal offset
        stacked = like.new_empty((len(rows), *like.shape))
        fresh = like.detach().numpy()
        for row, data in enumerate(rows):
            stored = fresh if data is None else np.frombuffer(data, fresh.dtype, fresh.size, offset)
            stacked.numpy()[row] = stored.reshape(fresh.shape)
        offset += like.nbytes
        return stacked

    return tree_map(stack_leaf, initial)


def _stack_rows(*rows: Tensor) -> Tensor:
    """Stack tensors along a new first dimension, like `torch.stack`.

    A single contiguous, memory-aligned tensor is returned as a view, which saves a copy.
    """
    is_like_new = rows[0].is_contiguous() and rows[0].data_ptr() % ALIGNMENT == 0
    return rows[0][None] if len(rows) == 1 and is_like_new else torch.stack(rows)
