"""The clients of a `fedlocal.Method` on Flower's nodes, as seen by the server."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
from flwr.app import RecordDict

from fedlocal.flower.protocol.method_payloads import (
    EMPTY_PAYLOAD,
    decode_scores_by_eval_set,
    decode_update,
    encode_payload,
)
from fedlocal.flower.protocol.records import (
    NO_ROUND,
    Delivery,
    TrainRequest,
    encode_train_request,
    map_clients_to_partitions,
)
from fedlocal.flower.server.quorum import request_until_quorum
from fedlocal.flower.server.remote_population import RemoteSites
from fedlocal.flower.server.round_requests import RemoteClients, Request, add_expected_data_version
from fedlocal.flower.server.site_data import DataChanged, list_sites_with_changed_data
from fedlocal.methods.optimizers import RoundSteps
from fedlocal.methods.packing import Packed, unpack_view
from fedlocal.methods.simulation import (
    MethodPopulation,
    MethodSimulation,
    MethodState,
    SetScores,
    Update,
)
from fedlocal.methods.state.store import read_batch_positions
from fedlocal.rounds.run_state import RoundPlan
from fedlocal.utils.arrays import IntArray


@dataclass(frozen=True, eq=False)
class MethodNodes(RemoteSites, MethodPopulation):
    """The remote clients of a `fedlocal.Method`, which train and evaluate on Flower's nodes.

    The clients' states stay on the nodes. The server keeps only the round of each client's latest
    state in `RemoteClients.counted`, or `NO_ROUND` if the client has stored none.
    """

    def create_state(self, sim: MethodSimulation) -> RemoteClients:
        return self.create_clients(len(sim.clients))

    def train(
        self,
        sim: MethodSimulation,
        state: MethodState,
        messages: Mapping[int, Packed],
        steps: RoundSteps,
    ) -> tuple[list[int], Iterable[Update]]:
        def read(client: int, data: bytes) -> Update:
            update = decode_update(data, client, state.round_index + 1, sim.constants)
            if sim.link is not None and sim.link.is_compressed:
                reply = unpack_view(update.reply, sim.constants)
                sim.link.read_message(reply, client, state.round_index)
            return update._replace(stored=state.round_index if update.stored else NO_ROUND)

        self.registry.check_stop()
        requests = self.create_requests(sim, state, [*messages], steps)
        positions = read_batch_positions(sim, state)
        write = partial(self._write_checked_requests, state, messages, positions=positions)
        with self.count_training_bytes(sim.evaluate.interval):
            updates, _ = request_until_quorum(
                sim, self.registry, "train", requests, write, read, self.min_nodes
            )
        ids = sorted(updates)
        return ids, map(updates.pop, ids)

    def commit(self, clients: RemoteClients, stored: Mapping[int, Any]) -> RemoteClients:
        counted = clients.counted.copy()
        counted[[*stored]] = [*stored.values()]
        return clients._replace(machines=self.registry.list_machines(), counted=counted)

    def score(
        self, sim: MethodSimulation, state: MethodState, ids: Sequence[int], model: Packed | None
    ) -> dict[int, SetScores]:
        def read(client: int, data: bytes) -> SetScores:
            return decode_scores_by_eval_set(data)

        requests = self.create_requests(sim, state, ids)
        messages = dict.fromkeys(ids, model or EMPTY_PAYLOAD)
        write = partial(self._write_checked_requests, state, messages)
        with self.count_evaluation_bytes(state.round_index, sim.evaluate.interval):
            scores, _ = request_until_quorum(
                sim, self.registry, "evaluate", requests, write, read, self.min_nodes
            )
        return dict(sorted(scores.items()))

    def create_requests(
        self,
        sim: MethodSimulation,
        state: MethodState,
        ids: Sequence[int],
        steps: RoundSteps | None = None,
    ) -> dict[int, Request]:
        """Return the requests to these clients' sites by partition id; `steps=None` evaluates."""
        members = np.array(sorted(ids), dtype=np.int64)
        requests = {}
        partitions = map_clients_to_partitions(len(sim.clients), len(self.registry.sites))[members]
        for partition in np.unique(partitions).tolist():
            site_members = members[partitions == partition]
            # The steps only place the round in the schedule; 0 marks an evaluation.
            index, first_step, max_steps = steps or (state.round_index, 0, 0)
            counts = np.full(len(site_members), max_steps)
            current = np.zeros(len(site_members), bool)
            plan = RoundPlan(
                index, first_step, site_members, site_members, counts, current, scores=steps is None
            )
            requests[partition] = Request(plan, whole=True)
        return requests

    def write_requests(
        self,
        state: MethodState,
        messages: Mapping[int, Packed],
        requests: dict[int, Request],
        positions: IntArray | None = None,
    ) -> dict[int, RecordDict]:
        """Serialize the requests and the clients' `messages` into Flower records, by partition.

        `Delivery.model_indices` holds the index of each member's payload. `positions` holds every
        client's position in its sequence of batches, if the run tracks these.
        """
        remote = state.clients
        contents = {}
        payloads = dict[Any, bytes]()
        for partition, request in requests.items():
            members = request.plan.members
            rows = dict[Any, int]()
            # Equal messages share their tensors, and are serialized and sent to a site once.
            keys = [
                (messages[k].structure, *map(id, messages[k].tensors)) for k in members.tolist()
            ]
            for client, key in zip(members.tolist(), keys, strict=True):
                rows.setdefault(key, len(rows))
                if key not in payloads:
                    payloads[key] = encode_payload(messages[client])
            delivery = Delivery(
                request.plan,
                remote.counted[members],
                np.array([rows[key] for key in keys]),
                has_full_models=True,
                payloads=tuple(payloads[key] for key in rows),
            )
            content = encode_train_request(
                TrainRequest(remote.run, self.registry.run_spec, delivery),
                batch_positions=None if positions is None else positions[members],
            )
            contents[partition] = add_expected_data_version(content, self.registry.sites[partition])
        return contents

    def _write_checked_requests(
        self,
        state: MethodState,
        messages: Mapping[int, Packed],
        requests: dict[int, Request],
        positions: IntArray | None = None,
    ) -> dict[int, RecordDict]:
        """Call `write_requests`, but raise DataChanged if a site's data have changed."""
        if list_sites_with_changed_data(self.registry):
            raise DataChanged
        return self.write_requests(state, messages, requests, positions)
