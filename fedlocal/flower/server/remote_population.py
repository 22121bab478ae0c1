"""Clients on Flower's nodes, as seen by the server.

Large uploads are added up one at a time, so that the server's memory does not grow with the sites.
The rounding of a sum depends on its order and on who has answered. To get the bits of a simulation,
these uploads wait in temporary files until the round's members are known. The nodes of the engine
add such uploads themselves; see `SummingNodes`.
"""

import gc
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from flwr.app import ArrayRecord, RecordDict
from rich.filesize import decimal
from torch import Tensor

from fedlocal.flower.protocol.records import NO_ROUND, decode_score, map_clients_to_partitions
from fedlocal.flower.protocol.sites import has_default_names
from fedlocal.flower.protocol.sums import (
    SUMS,
    decode_summed_payload,
    encode_sum_request,
    should_sum_incrementally,
)
from fedlocal.flower.server.attendance import summarize_sites
from fedlocal.flower.server.evaluation_cache import EvaluationCache
from fedlocal.flower.server.quorum import request_until_quorum
from fedlocal.flower.server.round_requests import (
    PayloadReader,
    RemoteClients,
    Request,
    build_round_requests,
    build_save_requests,
    create_flat_vector_decoder,
    create_upload_decoder,
    serialize_requests,
    serialize_save_requests,
)
from fedlocal.flower.server.site_data import DataChanged, list_sites_with_changed_data
from fedlocal.flower.server.site_registry import SiteRegistry
from fedlocal.methods.simulation import AnySimulation, MethodState
from fedlocal.objective.gradients import LocalParts
from fedlocal.rounds.clock.arrivals import has_live_arrivals
from fedlocal.rounds.cohorts.client_table import concatenate_on_disk
from fedlocal.rounds.cohorts.streaming import UploadSums
from fedlocal.rounds.evaluations.client_columns import (
    is_optional_score,
    list_client_score_names,
    list_metric_directions,
)
from fedlocal.rounds.evaluations.evaluated_model import has_per_client_models, plan_evaluation
from fedlocal.rounds.evaluations.scoring import ClientScore
from fedlocal.rounds.interfaces import SitePopulation, argsort_by_most_steps
from fedlocal.rounds.ledger import Ledger
from fedlocal.rounds.messages.exchanged_bytes import build_exchanged_bytes_summary
from fedlocal.rounds.messages.formats import draw_compression_randomness
from fedlocal.rounds.run_state import Answers, RoundPlan, RunState, Upload, select_global_models
from fedlocal.rounds.simulation import Simulation
from fedlocal.settings.errors import ConfigError
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.utils.machine.memory import LARGEST_BLOCK_BYTES, release_freed_memory
from fedlocal.vectors.rng import Purpose
from fedlocal.vectors.running_sums import count_rows_per_block
from fedlocal.vectors.transfers import copy_to_device
from fedlocal.vectors.trees import concatenate, expand, is_absent, leaves, stack, take, tree_map


@dataclass(frozen=True, eq=False)
class RemoteSites(SitePopulation):
    """Base class for the server's view of clients that run on remote Flower sites.

    The clients are divided among the sites in blocks of nearly equal size. This class counts the
    exchanged bytes and summarizes the sites; subclasses add training and evaluation.

    Attributes:
        registry: The sites and their nodes.
        min_nodes: The number of sites that must answer for a round to count, capped at the number
            asked; None for all of them.
    """

    registry: SiteRegistry
    min_nodes: int | None = None

    @property
    def node_devices(self) -> tuple[str, ...]:
        return tuple(site.device for site in self.registry.sites)

    def create_clients(self, count: int) -> RemoteClients:
        """Return the server's state of this many clients before the first round."""
        return RemoteClients(
            self.registry.token, self.registry.list_machines(), np.full(count, NO_ROUND)
        )

    @contextmanager
    def save_states(self, sim: AnySimulation, state: RunState | MethodState) -> Iterator[None]:
        checkpointed = self.registry.checkpointed
        if checkpointed is None:
            yield
            return
        remote = state.clients
        if not isinstance(sim, Simulation) or sim.once(_has_client_states):
            changed = np.flatnonzero(remote.counted != checkpointed.rounds)
            requests = build_save_requests(remote, changed, state.round_index)
            write = partial(serialize_save_requests, remote, self.registry.run_spec)
            request_until_quorum(
                sim, self.registry, "evaluate", requests, write, lambda *_: None, None
            )
        yield
        checkpointed.rounds = remote.counted

    @contextmanager
    def count_training_bytes(self, every: int) -> Iterator[None]:
        """Count the bytes exchanged in this context as training traffic, and save the registry.

        `every` is the setting `evaluate.every`, which a notice on evaluation traffic quotes.
        """
        # The next evaluation of a resumed run may be many rounds away.
        self._report_evaluation_traffic(every)
        count = self.registry.exchanged
        before = count.total
        try:
            yield
        finally:
            count.training += count.total - before
            self.registry.save()

    @contextmanager
    def count_evaluation_bytes(self, done: int, every: int) -> Iterator[None]:
        count = self.registry.exchanged
        before = count.total
        # If the count began between two evaluations, the second one must not outweigh the few
        # rounds that were counted.
        is_partial = not count.evaluation and (done - 1) // every * every + 1 < count.first_round
        try:
            yield
        finally:
            if count.total > before:
                if is_partial:
                    count.training = 0
                else:
                    count.evaluation += count.total - before
                self.registry.save()
        self._report_evaluation_traffic(every)

    def _report_evaluation_traffic(self, every: int) -> None:
        """Report once that a deployment's evaluations have moved more bytes than its training."""
        count = self.registry.exchanged
        is_deployed = self.registry.folder is not None
        if is_deployed and not count.is_reported and count.evaluation > count.training > 0:
            count.is_reported = True
            self.registry.report(
                "evaluations have moved more bytes than training so far"
                f" ({decimal(count.evaluation)} against {decimal(count.training)});"
                f" evaluate.every={every} sets the number of rounds between them"
            )

    def summarize_sites(self, sim: AnySimulation, ledger: Ledger) -> dict[str, Any]:
        sites = self.registry.sites
        entries: dict[str, Any] = {
            "sites": summarize_sites(sites, ledger.records, len(sim.clients))
        }
        if sim.clients.here is not None and not all(site.examples for site in sites):
            weights = zip(sites, sim.clients.counts.tolist(), strict=True)
            entries["client_weights"] = [
                count if site.examples else None for site, count in weights
            ]
        if any(site.data_changes for site in sites):
            entries["clock_decided"] = "the data of a site changed during the run"
        if self.registry.folder is not None:
            count = self.registry.exchanged
            entries |= build_exchanged_bytes_summary(count.total, count.first_round)
        return entries

    def get_site_names(self, sim: AnySimulation) -> tuple[str, ...] | None:
        sites = self.registry.sites
        partitions = map_clients_to_partitions(len(sim.clients), len(sites)).tolist()
        return None if has_default_names(sites) else tuple(sites[p].name for p in partitions)


@dataclass(frozen=True, eq=False)
class FlowerNodes(RemoteSites):
    """The remote clients of a `Strategy`: a `Population` that trains on Flower's nodes."""

    cache: EvaluationCache = field(default_factory=EvaluationCache, kw_only=True, repr=False)

    def init(self, sim: Simulation) -> RemoteClients:
        """Return the server's state of the clients before the first round."""
        return self.create_clients(len(sim.clients))

    def train(
        self, sim: Simulation, state: RunState, plan: RoundPlan
    ) -> tuple[RemoteClients, Answers]:
        """Train the plan's members; return (new server-side client state, their answers)."""
        read = create_upload_decoder(sim, plan)
        if should_sum_incrementally(sim, len(plan.members)):
            read = _create_offloading_decoder(sim, read, self.registry.folder)
        uploads, reached = self.request_training(sim, state, plan, read)
        remote = state.clients._replace(machines=self.registry.list_machines())
        if not should_sum_incrementally(sim, len(uploads)):
            return accept_and_stack_uploads(sim, remote, plan, uploads, reached)
        answers = _sum_uploads_incrementally(sim, state, plan, uploads, reached)
        return _mark_round_accepted(remote, plan, answers.members), answers

    def revert(self, clients: RemoteClients, before: RemoteClients, ids: IntArray) -> RemoteClients:
        """Roll the clients `ids` back to their state in `before`.

        The next request tells each node from which round to resume.
        """
        counted = clients.counted.copy()
        counted[ids] = before.counted[ids]
        return clients._replace(counted=counted)

    def compute_gradients(
        self, sim: Simulation, state: RunState, plan: RoundPlan
    ) -> tuple[IntArray, Tensor]:
        """Return (ids of the members that answered [S], their gradients [S, P]).

        A client that does not answer is not asked to train either.
        """
        plan = plan._replace(gradients_only=True)
        read = create_flat_vector_decoder(sim, plan)
        gradients, _ = self.request_training(sim, state, plan, read)
        members = plan.members[np.isin(plan.members, list(gradients))]
        empty = sim.start.new_zeros(0, len(sim.start))
        return members, torch.stack([gradients[int(c)] for c in members]) if gradients else empty

    def compute_losses(self, sim: Simulation, state: RunState, ids: IntArray) -> FloatArray:
        """Always raise, since `check_flower_supports_strategy` refuses loss-based sampling."""
        raise NotImplementedError

    def collect_models(self, sim: Simulation, state: RunState) -> Tensor:
        """Return every client's model, [K, P]. The ledger does not count these transfers."""
        everyone = np.arange(len(sim.clients))
        if not has_per_client_models(sim):
            # Clients without personal state start from the broadcast.
            ids = torch.from_numpy(everyone).to(sim.start.device)
            return select_global_models(state.server.anchor, ids)
        plan = plan_evaluation(state, everyone)
        read = create_flat_vector_decoder(sim, plan)
        models = self._evaluate(sim, state, plan, read, least=None)
        return torch.stack([models[int(c)] for c in everyone])

    def collect_personal_parts(self, sim: Simulation, state: RunState) -> LocalParts | None:
        """Return the clients' module buffers; None with personal parts, which stay on the nodes."""
        if sim.has_personal:
            return None
        buffers = state.server.buffers
        return LocalParts((), buffers if is_absent(buffers) else expand(buffers, len(sim.clients)))

    def compute_scores(
        self, sim: Simulation, state: RunState, ids: IntArray
    ) -> dict[int, ClientScore]:
        """Return the scores of the clients `ids` that answer; test examples stay on the nodes."""
        names = list_client_score_names(sim, list_metric_directions(sim))

        def read(client: int, data: bytes) -> ClientScore:
            return decode_score(data, names, lambda name: is_optional_score(sim, name))

        plan = plan_evaluation(state, ids, request_scores=True)
        scores = self._evaluate(sim, state, plan, read, self.min_nodes)
        return {int(client): scores[client] for client in ids if client in scores}

    def _evaluate(
        self,
        sim: Simulation,
        state: RunState,
        plan: RoundPlan,
        read: PayloadReader,
        least: int | None,
    ) -> dict[int, Any]:
        """Return the members' models or scores, for which the sites are asked once per state."""

        def ask() -> dict[int, Any]:
            return self._gather_replies("evaluate", sim, state, plan, read, least)[0]

        return self.cache.fetch(state, self.registry.sites, plan, ask)

    def request_training(
        self,
        sim: Simulation,
        state: RunState,
        plan: RoundPlan,
        read: PayloadReader,
        sum_request: ArrayRecord | None = None,
    ) -> tuple[dict[int, Any], IntArray]:
        """Return the members' replies by client, and the clients that got the broadcast."""
        self.registry.check_stop()
        self.cache.clear()
        with self.count_training_bytes(sim.evaluate.interval):
            return self._gather_replies(
                "train", sim, state, plan, read, self.min_nodes, sum_request
            )

    def _gather_replies(
        self,
        kind: str,
        sim: Simulation,
        state: RunState,
        plan: RoundPlan,
        read: PayloadReader,
        min_sites: int | None,
        sum_request: ArrayRecord | None = None,
    ) -> tuple[dict[int, Any], IntArray]:
        """Send a plan to the sites, and retry until `min_sites` have answered (all if None).

        `kind` is Flower's message type, and `read` decodes (client id, payload bytes). A
        `sum_request` asks the sites for sums.

        Returns:
            The decoded replies by client, and the clients that have received the broadcast.
        """
        checkpointed = self.registry.checkpointed
        if checkpointed is not None and checkpointed.first_round == state.round_index:
            # After a rollback, a node's copy of the global model is that of a later round.
            plan = plan._replace(current=np.zeros_like(plan.current))
        requests = build_round_requests(sim, state.clients, plan)

        def write(asked: dict[int, Request]) -> dict[int, RecordDict]:
            contents = self.write_requests(sim, state, asked)
            if sum_request is not None:
                for content in contents.values():
                    content[SUMS] = sum_request
            return contents

        requests = {p: one for p, one in requests.items() if p not in self.registry.lost}
        return request_until_quorum(sim, self.registry, kind, requests, write, read, min_sites)

    def write_requests(
        self, sim: Simulation, state: RunState, requests: dict[int, Request]
    ) -> dict[int, RecordDict]:
        """Serialize the requests; raise DataChanged if a site has joined or its data changed."""
        registry = self.registry
        if list_sites_with_changed_data(registry):
            raise DataChanged
        return serialize_requests(sim, state, registry.run_spec, requests, registry.sites)


@dataclass(frozen=True, eq=False)
class SummingNodes(FlowerNodes):
    """Nodes of the engine, which add up their clients' uploads where one process would.

    Every node must answer, because the weights of its sums are those of the whole cohort.
    """

    def train(
        self, sim: Simulation, state: RunState, plan: RoundPlan
    ) -> tuple[RemoteClients, Answers]:
        members = plan.members
        if not should_sum_incrementally(sim, len(members)):
            return super().train(sim, state, plan)
        request = encode_sum_request(state, plan)
        replies, reached = self.request_training(sim, state, plan, decode_summed_payload, request)
        # In the order of the nodes, whichever has answered first.
        partials = [one for client in members.tolist() if (one := replies[client])]
        choice = concatenate([one.scalars.choice for one in partials])
        sums = UploadSums(sim, state, plan, members, copy_to_device(choice, sim.start.device))
        try:
            sums.join_partials(partials)
        except ValueError as error:
            raise ConfigError(
                "the nodes cannot compute the weights of the method's sum_weights, which may read"
                " a global model; runtime.send_sums=false sends each update to the server"
            ) from error
        remote = state.clients._replace(machines=self.registry.list_machines())
        answers = Answers(members, reached, *sums.build_summed_upload())
        return _mark_round_accepted(remote, plan, members), answers


def needs_all_sites(sim: AnySimulation) -> bool:
    """Return whether every site must answer, because training or evaluation needs all clients."""
    if not isinstance(sim, Simulation) or has_live_arrivals(sim.clock):
        return False
    return sim.strategy.needs_everyone or has_per_client_models(sim)


def accept_and_stack_uploads(
    sim: Simulation,
    remote: RemoteClients,
    plan: RoundPlan,
    uploads: dict[int, Upload],
    reached_clients: IntArray,
) -> tuple[RemoteClients, Answers]:
    """Record the round as accepted for the clients whose uploads arrived, and stack the uploads.

    `uploads` is keyed by client id. `reached_clients` have received the server's broadcast.
    """
    members = plan.members[np.isin(plan.members, list(uploads))]
    rows = [tree_map(lambda t: t.to(sim.start.device), uploads[int(c)]) for c in members]
    stacked = stack(rows) if rows else None
    # The nodes drew the same noise from the seed.
    noise = draw_compression_randomness(
        sim.strategy.uplink, Purpose.UPLINK, members, plan.round_index, sim.seed, sim.start
    )
    answers = Answers(members, reached_clients, stacked, noise)
    return _mark_round_accepted(remote, plan, members), answers


def _has_client_states(sim: Simulation) -> bool:
    return any(True for _ in leaves(sim.init_client_state()))


def _mark_round_accepted(
    remote: RemoteClients, plan: RoundPlan, client_ids: IntArray
) -> RemoteClients:
    """Return a copy of `remote` that records this round as accepted for `client_ids`."""
    counted = remote.counted.copy()
    counted[client_ids] = plan.round_index
    return remote._replace(counted=counted)


def _create_offloading_decoder(
    sim: Simulation, decode: PayloadReader, folder: Path | None
) -> PayloadReader:
    """Wrap the upload decoder `decode` so that it moves each decoded upload to a temporary file.

    This bounds the server's memory while it waits for other sites. `decode` is returned unchanged
    if the model is small, or if there is no `folder` for the files.
    """
    if folder is None or count_rows_per_block(len(sim.start)) > 1:
        return decode

    def read_and_spill(client: int, data: bytes) -> Upload:
        if len(data) > LARGEST_BLOCK_BYTES:
            # The chunks of the download are still in reference cycles.
            gc.collect()
            release_freed_memory()
        upload = decode(client, data)
        try:
            return take(concatenate_on_disk(iter([expand(upload, 1)]), 1, folder), 0)
        except OSError:
            # If the disk is full, the upload stays in memory.
            return upload

    return read_and_spill


def _sum_uploads_incrementally(
    sim: Simulation,
    state: RunState,
    plan: RoundPlan,
    uploads: dict[int, Upload],
    reached_clients: IntArray,
) -> Answers:
    """Add up the clients' uploads one at a time, and return the round's `Answers` with the sums.

    This replaces stacking the uploads when they are too large for that.

    Each upload is removed from `uploads` to free its memory. `reached_clients` lists the clients
    that have received the broadcast.
    """
    members = plan.members[np.isin(plan.members, [*uploads])]
    like = sim.start
    choice = tree_map(lambda t: t.to(like.device), stack([uploads[k].choice for k in members]))
    sums = UploadSums(sim, state, plan, members, choice)
    for positions in argsort_by_most_steps(plan.steps_of(members))[:, None]:
        ids = members[positions]
        upload = tree_map(lambda t: t.to(like.device)[None], uploads.pop(ids[0]))
        noise = draw_compression_randomness(
            sim.strategy.uplink, Purpose.UPLINK, ids, plan.round_index, sim.seed, like
        )
        sums.put(positions, (upload, noise))
    return Answers(members, reached_clients, *sums.build_summed_upload())
