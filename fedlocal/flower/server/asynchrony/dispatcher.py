"""Give each site new work as soon as its update has arrived, and store the resulting events."""

from collections.abc import Callable
from math import inf
from pathlib import Path
from time import monotonic, sleep

from flwr.app import Message, RecordDict

from fedlocal.flower.eager_steps import adopt_node_eager_fallback
from fedlocal.flower.inline_payloads import restore_inlined_payloads
from fedlocal.flower.node_store import NO_ROUND
from fedlocal.flower.pending_reply import PendingReply
from fedlocal.flower.refusals import SITE_CHANGE_CAUSES, read_refusal_cause
from fedlocal.flower.server.asynchrony.event_file import EventFile
from fedlocal.flower.server.asynchrony.readiness import SiteReadiness
from fedlocal.flower.server.asynchrony.update_store import UpdateStore
from fedlocal.flower.server.quorum import finalize_request, raise_if_request_declined
from fedlocal.flower.server.round_requests import (
    Request,
    create_upload_validator,
    decode_replies_and_plan_retries,
)
from fedlocal.flower.server.site_registry import SiteRegistry
from fedlocal.flower.sites import Stopped
from fedlocal.rounds.clock.arrivals import Event, EventKind
from fedlocal.rounds.real_order import (
    choose_async_local_steps,
    count_processed_events,
    list_busy_clients,
    rebuild_pending_request,
    record_sent_request,
)
from fedlocal.rounds.run_state import RunState
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.files.run_layout import ARRIVALS, CHECKPOINT
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Seconds between two polls for nodes that have connected or disconnected.
_SITE_POLL_SECONDS = 2.0
# Each `PendingReply` limits its own polls of the SuperLink.
_PAUSE_SECONDS = 0.05
# Sites that finish their last request within this time get the model despite a stop.
_GRACE_SECONDS = 10.0

# See `FlowerNodes.write_requests`.
WriteRequests = Callable[[Simulation, RunState, dict[int, Request]], dict[int, RecordDict]]


class Dispatcher:
    """Sends the training requests of an asynchronous run, and records replies as they arrive.

    Each site has one client, with the same index. The dispatcher outlives the `Simulation`, which
    is rebuilt when a site joins or its data change.
    """

    def __init__(self, registry: SiteRegistry, min_nodes: int, folder: Path) -> None:
        self._registry = registry
        self._folder = folder
        self._store = UpdateStore(folder / CHECKPOINT)
        self._readiness = SiteReadiness(registry, min_nodes)
        # In the order of their dispatch, so that a fast site cannot starve the others.
        self._pending = dict[int, PendingReply]()
        self._file: EventFile | None = None
        self._start_time = 0.0
        self._last_site_poll = -inf
        self._round_index = -1
        # The outcomes of the current round's requests, by the names of their sites.
        self._answered = set[str]()
        self._refusals = dict[str, RecordDict]()

    def await_event(self, sim: Simulation, state: RunState, write: WriteRequests) -> Event:
        """Return the first event that `state` has not applied; wait for it unless it is stored.

        `write` builds the messages of new requests.

        Raises:
            NodesMissing: Too few sites answer within the patience, or a site has a lasting fault.
            Stopped: The operator has asked the run to stop.
        """
        position = count_processed_events(state)
        file = self._file or self._open_event_file(position)
        if state.round_index != self._round_index:
            self._begin_round(state.round_index)
        while position == len(file.events):
            if monotonic() - self._last_site_poll >= _SITE_POLL_SECONDS:
                self._poll_sites()
            if not self._advance_one_request(sim, state, write):
                if self._readiness.is_paused:
                    self._registry.check_stop()
                sleep(_PAUSE_SECONDS)
        return file.events[position]

    def drain(self) -> None:
        """Wait for all open requests and discard their updates, so that every site is idle.

        Raises:
            Stopped: The operator has asked the run to stop; the busy sites are dismissed.
        """
        began = monotonic()
        while self._pending:
            if monotonic() - began >= _GRACE_SECONDS:
                self._abandon_if_stopped()
            for site, reply in [*self._pending.items()]:
                if reply.poll():
                    self._release_site(site)
                    self._registry.save()
            sleep(_PAUSE_SECONDS)

    def _abandon_if_stopped(self) -> None:
        """If the operator has asked to stop, abandon the open requests and raise Stopped."""
        try:
            self._registry.check_stop()
        except Stopped:
            # Otherwise the closing message would wait for the same sites.
            for site, reply in [*self._pending.items()]:
                reply.failure = "the run was stopped"
                self._release_site(site)
            raise

    def _open_event_file(self, num_applied: int) -> EventFile:
        """Open `arrivals.csv`, of which the checkpoint contains `num_applied` events.

        This happens at the first event, when this process holds the folder's lock.
        """
        self._file = EventFile(self._folder / ARRIVALS, num_applied)
        events = self._file.events
        self._start_time = monotonic() - (events[-1].seconds if events else 0.0)
        return self._file

    def _begin_round(self, round_index: int) -> None:
        """Check for a stop request, refresh the sites, and count the last round's failures."""
        self._round_index = round_index
        self._registry.check_stop()
        self._poll_sites()
        if self._answered:
            self._registry.faults.count_round(self._answered, self._refusals)
        self._answered.clear()
        self._refusals.clear()

    def _poll_sites(self) -> None:
        """Update which sites are connected; raise NodesMissing if a fault stops the run."""
        registry = self._registry
        registry.enable_background_handshakes()
        registry.poll_connected()
        registry.check_data_faults(range(len(registry.sites)), {}, self._readiness.num_spare_sites)
        self._last_site_poll = monotonic()

    def _advance_one_request(self, sim: Simulation, state: RunState, write: WriteRequests) -> bool:
        """Abandon, send or complete one request, by that priority; return False if idle."""
        for site in list_busy_clients(state):
            if site not in self._pending:
                # The reply to an earlier server process cannot be downloaded.
                self._close_request(state, site, EventKind.ABANDON)
                return True
        self._readiness.update(set(self._pending))
        for site in self._readiness.list_ready():
            if site not in self._pending:
                self._dispatch(sim, state, site, write)
                return True
        for site, reply in self._pending.items():
            if reply.poll() or reply.node != self._registry.get_node_id(site):
                self._complete_request(sim, state, site)
                return True
        return False

    def _dispatch(self, sim: Simulation, state: RunState, site: int, write: WriteRequests) -> None:
        """Record a dispatch event, and send a training request to a site without waiting."""
        registry = self._registry
        event = self._create_event(
            EventKind.DISPATCH, site, choose_async_local_steps(sim, state, site)
        )
        request_state, plan = rebuild_pending_request(record_sent_request(sim, state, event), site)
        content = write(sim, request_state, {site: Request(plan, whole=True)})[site]
        message = Message(
            finalize_request(registry, content),
            registry.get_node_id(site),
            "train",
            ttl=registry.timeout_seconds,
            group_id=str(state.round_index),
        )
        self._append(event)
        registry.activity.open_request(registry.sites[site])
        self._pending[site] = PendingReply(registry.grid, message, registry.exchanged)

    def _release_site(self, site: int) -> RecordDict | None:
        """Remove an open request and return its reply; a site without one needs a new handshake."""
        registry = self._registry
        reply = self._pending.pop(site)
        registry.activity.close_request(registry.sites[site])
        if reply.content is None:
            reason = reply.failure or "its node has disconnected"
            log.warning("site %s has not answered: %s", registry.sites[site].name, reason)
            if reply.node == registry.get_node_id(site):
                registry.require_handshake(site)
        return reply.content

    def _complete_request(self, sim: Simulation, state: RunState, site: int) -> None:
        """Close a request that was answered, has timed out or has lost its node."""
        content = self._release_site(site)
        kind = EventKind.ABANDON if content is None else self._read_reply(sim, state, site, content)
        self._close_request(state, site, kind)
        if kind is EventKind.ARRIVAL:
            self._readiness.record_update(site)
        elif kind is EventKind.ABANDON:
            self._readiness.record_failure(site)

    def _read_reply(
        self, sim: Simulation, state: RunState, site: int, content: RecordDict
    ) -> EventKind:
        """Store the reply's update, if it has a usable one; return the kind of its event."""
        registry = self._registry
        name = registry.sites[site].name
        replies = {site: content}
        restore_inlined_payloads(content)
        adopt_node_eager_fallback(sim.tracing, content, name)
        raise_if_request_declined(registry, replies)
        _, plan = rebuild_pending_request(state, site)
        is_fresh = state.clients.counted[site] == NO_ROUND
        # Warnings name the round of this plan.
        request = Request(
            plan._replace(round_index=state.round_index), whole=True, resets_state=is_fresh
        )
        read = create_upload_validator(sim, plan)
        processed = decode_replies_and_plan_retries(
            sim, {site: request}, replies, read, registry.sites
        )
        if processed.values:
            self._answered.add(name)
            registry.activity.count_update(registry.sites[site])
            self._store.save(state, plan, processed.values)
            return EventKind.ARRIVAL
        self._refusals[name] = content
        registry.check_data_faults(
            range(len(registry.sites)), replies, self._readiness.num_spare_sites
        )
        if read_refusal_cause(content) in SITE_CHANGE_CAUSES:
            registry.require_handshake(site)
        needs_reset = processed.retries[site].resets_state and not is_fresh
        return EventKind.RESET if needs_reset else EventKind.ABANDON

    def _close_request(self, state: RunState, site: int, kind: EventKind) -> None:
        """Record the event that ends a site's request: an arrival, a reset or an abandonment."""
        self._append(self._create_event(kind, site, int(state.in_flight.steps[site])))

    def _create_event(self, kind: EventKind, site: int, steps: int) -> Event:
        return Event(round(monotonic() - self._start_time, 3), kind, site, steps)

    def _append(self, event: Event) -> None:
        assert self._file is not None
        self._file.append(event)
