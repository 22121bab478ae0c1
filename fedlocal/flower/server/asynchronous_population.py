"""The clients of an asynchronous run on Flower, whose updates are stored before aggregation."""

from dataclasses import dataclass
from typing import Any

from fedlocal.flower.protocol.sites import format_site_names
from fedlocal.flower.server.attendance import count_updates_per_site
from fedlocal.flower.server.dispatcher import Dispatcher, UpdateStore
from fedlocal.flower.server.remote_population import FlowerNodes, accept_and_stack_uploads
from fedlocal.flower.server.round_requests import (
    RemoteClients,
    create_upload_decoder,
    create_upload_validator,
)
from fedlocal.methods.simulation import AnySimulation
from fedlocal.rounds.clock.arrivals import Event
from fedlocal.rounds.evaluations.scoring import ClientScore
from fedlocal.rounds.ledger import Ledger
from fedlocal.rounds.real_order import EventSource, count_processed_events
from fedlocal.rounds.run_state import Answers, RoundPlan, RunState, Upload
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.files.reading import FileRefused
from fedlocal.utils.files.run_layout import ARRIVALS
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)


@dataclass(frozen=True, eq=False, kw_only=True)
class AsynchronousNodes(FlowerNodes):
    """Remote clients of an asynchronous run whose updates are applied in a predetermined order.

    The order is simulated, or replayed from an earlier run. The server waits for each reply in that
    order, however fast the sites really are.

    Attributes:
        store: Keeps the received updates on disk until a checkpoint contains them.
    """

    store: UpdateStore

    def train(
        self, sim: Simulation, state: RunState, plan: RoundPlan
    ) -> tuple[RemoteClients, Answers]:
        """Train the plan's members; return (new server-side client state, their answers)."""
        uploads = self._obtain_uploads(sim, state, plan)
        remote = state.clients._replace(machines=self.registry.list_machines())
        return accept_and_stack_uploads(sim, remote, plan, uploads, plan.invited)

    def _obtain_uploads(
        self, sim: Simulation, state: RunState, plan: RoundPlan
    ) -> dict[int, Upload]:
        """Return the plan's uploads by client: load them from disk, or request and store them."""
        if self.store.locate(state, plan).exists():
            try:
                return _unpack_uploads(sim, plan, self.store.load(state, plan))
            except ValueError as error:
                log.warning("a stored update is requested again: %s", error)
        payloads, _ = self.request_training(sim, state, plan, create_upload_validator(sim, plan))
        self.store.save(state, plan, payloads)
        return _unpack_uploads(sim, plan, payloads)

    def summarize_sites(self, sim: AnySimulation, ledger: Ledger) -> dict[str, Any]:
        entries = super().summarize_sites(sim, ledger)
        counts = count_updates_per_site(ledger.records, len(sim.clients), len(self.registry.sites))
        for entry, count in zip(entries["sites"], counts, strict=True):
            entry["updates"] = count
            entry["update_share"] = count / sum(counts)
        return entries


@dataclass(frozen=True, eq=False, kw_only=True)
class RealOrderNodes(AsynchronousNodes, EventSource):
    """Remote clients whose asynchronous updates are applied in their actual order of arrival."""

    dispatcher: Dispatcher

    def await_event(self, sim: Simulation, state: RunState) -> Event:
        with self.count_training_bytes(sim.evaluate.interval):
            return self.dispatcher.await_event(sim, state, self.write_requests)

    def compute_scores(
        self, sim: Simulation, state: RunState, ids: IntArray
    ) -> dict[int, ClientScore]:
        """Wait for the open training requests, then return these clients' evaluation scores."""
        self.dispatcher.drain()
        scores = super().compute_scores(sim, state, ids)
        if missing := [self.registry.sites[site] for site in ids.tolist() if site not in scores]:
            log.warning("the final scores do not include %s", format_site_names(missing))
        return scores

    def _obtain_uploads(
        self, sim: Simulation, state: RunState, plan: RoundPlan
    ) -> dict[int, Upload]:
        try:
            return _unpack_uploads(sim, plan, self.store.load(state, plan))
        except ValueError as error:
            raise FileRefused(
                f"{error}. Restore the file, or give up the rest of this round by keeping only the"
                f" first {count_processed_events(state)} lines of {ARRIVALS}"
            ) from error


def _unpack_uploads(
    sim: Simulation, plan: RoundPlan, payloads: dict[int, bytes]
) -> dict[int, Upload]:
    """Decode each client's serialized training result; both dicts are keyed by client id."""
    read = create_upload_decoder(sim, plan)
    return {client: read(client, data) for client, data in payloads.items()}
