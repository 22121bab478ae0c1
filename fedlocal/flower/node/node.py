"""Train the clients of one node, so that the server counts each client round exactly once.

A request names the round from whose state each client continues; see `store.py`. Only the states of
a round's members are read and move to the run's device.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple, Protocol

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
from fedlocal.rounds.cohorts.population import BroadcastReceivers
from fedlocal.rounds.evaluations.scoring import ClientScore
from fedlocal.rounds.messages.packing import ALIGNMENT
from fedlocal.rounds.messages.payload import unpack_broadcast, unpack_model
from fedlocal.rounds.run_state import Broadcast, ClientState, Upload
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots.compress.shifted import get_model_from_downlink_state
from fedlocal.slots.mixing.on_graph import map_control_variates
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.trees import Tree, is_present, leaves, take, tree_map


class StaleError(ValueError):
    """Raised if the server sends a model delta, but the node lacks the previous round's model."""


class LostError(ValueError):
    """Raised if a node no longer has the client state from which the server asks it to continue."""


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
        return tree_map(Tensor.cpu, self.sim.init_client_state())

    @cached_property
    def initial_global_model(self) -> Tree:
        """The first copy of a global model, to which the node applies the server's deltas.

        It is () if the server always sends full models. With shifted downlink compression, the
        compressor's reference vector (its shift) is included.
        """
        first, _ = self.sim.messages.whole.sample
        return tree_map(Tensor.cpu, first) if self.sim.messages.can_send_deltas else ()

    def train(
        self, store: NodeStore, delivery: Delivery, positions: IntArray | None = None
    ) -> tuple[States, Upload | None]:
        """Decode the server's broadcast, and train the requested clients for one round.

        The `store` is not changed. `positions` has each client's position in its batch sequence; it
        is None with `batch_order=round`.

        Returns:
            The new states, and the clients' stacked uploads (None if no client is requested).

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
        trained, uploads, _ = self._build_receivers(store, delivery, broadcast).train(positions)
        if self._keeps_client_states:
            states |= _pack_states(CLIENT, plan.members, plan.round_index, trained)
        return states, uploads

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

        def states() -> ClientState:
            return self._to_device(self.read_counted_states(store, delivery))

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

        Every tensor has the shape [S, ...], and is in host memory.
        """
        initial = self.initial_client_state
        if not self._keeps_client_states:
            return initial
        keys = delivery.list_counted_states()
        stored = {key: store.read(key) for key in keys if key[2] != NO_ROUND}
        if lost := [client for (_, client, _), data in stored.items() if data is None]:
            raise LostError(f"this node has lost the state that clients {lost} keep between rounds")
        states = _unpack_states([*map(stored.get, keys)], initial)
        if self.resets_corrections:
            return states._replace(
                correction=_unpack_states([None] * len(keys), initial.correction)
            )
        return states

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
