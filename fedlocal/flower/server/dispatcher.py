"""Give each site of an asynchronous run new work as soon as its update has arrived.

The resulting events are stored, and the updates of the current round stay on disk until a
checkpoint contains them. A node holds only the two latest states of a client, but a fast client
makes several exchanges in one round. A resumed server therefore takes that round's updates from
disk instead of asking again.
"""

import os
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from math import inf
from pathlib import Path
from time import monotonic, sleep
from typing import Any

import numpy as np
from flwr.app import Message, RecordDict

from fedlocal.flower.protocol.plain_records import restore_inlined_payloads
from fedlocal.flower.protocol.records import NO_ROUND, adopt_node_eager_fallback
from fedlocal.flower.protocol.refusals import SITE_CHANGE_CAUSES, read_refusal_cause
from fedlocal.flower.protocol.sites import Stopped, format_site_names
from fedlocal.flower.protocol.transport import PendingReply
from fedlocal.flower.server.quorum import (
    MAX_RETRY_SECONDS,
    finalize_request,
    raise_if_request_declined,
)
from fedlocal.flower.server.round_requests import (
    Request,
    create_upload_validator,
    decode_replies_and_plan_retries,
)
from fedlocal.flower.server.site_registry import SiteRegistry
from fedlocal.migrations import FORMAT, upgrade
from fedlocal.rounds.clock.arrivals import HEADER, Event, EventKind, format_events, read_events
from fedlocal.rounds.real_order import (
    choose_async_local_steps,
    count_processed_events,
    list_busy_clients,
    rebuild_pending_request,
    record_sent_request,
)
from fedlocal.rounds.run_state import RoundPlan, RunState
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.files.reading import FileRefused, read_text, wrap_parse_errors
from fedlocal.utils.files.run_layout import ARRIVALS, CHECKPOINT, UPDATE_PREFIX
from fedlocal.utils.files.writing import fsync_folder, write_atomically
from fedlocal.utils.run_warnings import get_logger
from fedlocal.utils.text import format_count

log = get_logger(__name__)

# Seconds between two polls for nodes that have connected or disconnected.
_SITE_POLL_SECONDS = 2.0
# Each `PendingReply` limits its own polls of the SuperLink.
_PAUSE_SECONDS = 0.05
# Sites that finish their last request within this time get the model despite a stop.
_GRACE_SECONDS = 10.0

# See `FlowerNodes.write_requests`.
WriteRequests = Callable[[Simulation, RunState, dict[int, Request]], dict[int, RecordDict]]

# After this many consecutive failed requests, only an update shows that a site has recovered.
_MAX_FAILURES = 2


class Dispatcher:
    """Sends the training requests of an asynchronous run, and records replies as they arrive.

    Each site has one client, with the same index. The dispatcher outlives the `Simulation`, which
    is rebuilt when a site joins or its data change.
    """

    def __init__(self, registry: SiteRegistry, min_nodes: int, folder: Path) -> None:
        self._registry = registry
        self._folder = folder
        self._store = UpdateStore(folder / CHECKPOINT)
        self._readiness = _SiteReadiness(registry, min_nodes)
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
        if self._file is None:
            # Only now does this process hold the folder's lock.
            self._file = EventFile(self._folder / ARRIVALS, position)
            events = self._file.events
            self._start_time = monotonic() - (events[-1].seconds if events else 0.0)
        if state.round_index != self._round_index:
            self._begin_round(state.round_index)
        while position == len(self._file.events):
            if monotonic() - self._last_site_poll >= _SITE_POLL_SECONDS:
                self._poll_sites()
            if not self._advance_one_request(sim, state, write):
                if self._readiness.is_paused:
                    self._registry.check_stop()
                sleep(_PAUSE_SECONDS)
        return self._file.events[position]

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
        steps = choose_async_local_steps(sim, state, site)
        event = self._create_event(EventKind.DISPATCH, site, steps)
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


class _SiteReadiness:
    """Decides which sites of an asynchronous run may get a new training request.

    A site is retried with a backoff after a failed request. Training pauses while fewer than
    `min_nodes` sites are connected and answering.

    Attributes:
        num_spare_sites: Number of sites that the run can do without.
    """

    def __init__(self, registry: SiteRegistry, min_nodes: int) -> None:
        self._registry = registry
        self._min_nodes = min_nodes
        self._failures = Counter[int]()
        self._retry_times = dict[int, float]()
        self._last_quorum = monotonic()
        self._awaited = list[int]()
        self.num_spare_sites = len(registry.sites) - min_nodes

    @property
    def is_paused(self) -> bool:
        """True while fewer sites answer than the run needs."""
        return bool(self._awaited)

    def update(self, busy: set[int]) -> None:
        """Pause or continue the dispatch; raise NodesMissing if a pause outlasts the patience.

        `busy` has the sites with an open request.
        """
        registry = self._registry
        answering = {site for site in registry.greetings if not self._is_failing(site)}
        missing = sorted(set(range(len(registry.sites))) - answering)
        sites = [registry.sites[site] for site in missing]
        is_paused = len(answering) < self._min_nodes
        if not self.is_paused:
            self._last_quorum = monotonic()
        awaited = missing if is_paused else []
        if awaited != self._awaited:
            self._awaited = awaited
            registry.mark_awaited(awaited)
            registry.save()
            if is_paused:
                needed = format_count(self._min_nodes, "site")
                log.warning("the run needs %s, and waits for %s", needed, format_site_names(sites))
        # A failing site may still finish the request that it has.
        extra = registry.timeout_seconds if busy - answering else 0
        if is_paused and monotonic() - self._last_quorum >= registry.patience_seconds + extra:
            raise registry.build_timeout_error(sites, self._min_nodes)

    def list_ready(self) -> list[int]:
        """Return the sites that may get work; during a pause, only failing sites are retried."""
        return [
            site
            for site in sorted(self._registry.greetings)
            if monotonic() >= self._retry_times.get(site, -inf)
            and (not self.is_paused or self._is_failing(site))
        ]

    def record_update(self, site: int) -> None:
        """Record that a site has sent a usable update, which resets its failure count."""
        del self._failures[site]
        self._registry.sites[site].record_reply_time()

    def record_failure(self, site: int) -> None:
        """Record a failed request to a site, and back off before the next one."""
        self._retry_times[site] = monotonic() + min(self._failures[site] ** 2, MAX_RETRY_SECONDS)
        self._failures[site] += 1

    def _is_failing(self, site: int) -> bool:
        """Return whether a site has reached the limit of consecutive failed requests."""
        return self._failures[site] >= _MAX_FAILURES


class EventFile:
    """The on-disk log of an asynchronous run's events, such as sent requests and arrived updates.

    Each event is written before it takes effect. The log may thus hold events that the latest
    checkpoint lacks, which a resumed run replays.
    """

    def __init__(self, path: Path, applied: int) -> None:
        """Open the log, of which the checkpoint contains `applied` events; 0 starts a new log.

        Raises:
            FileRefused: The file is damaged, or lacks events of the checkpoint.
        """
        self._path = path
        self.events = list[Event]()
        if applied:
            with wrap_parse_errors(path, "the order of arrivals", "restore it"):
                text = read_text(path)
            # A crash may have left the last line incomplete. Its event has never taken effect.
            write_atomically(path, text[: text.rfind("\n") + 1])
            self.events = read_events(path)
        if len(self.events) < applied:
            raise FileRefused(
                f"{path} has {len(self.events)} of the checkpoint's {applied} events; restore it"
            )
        write_atomically(path, f"{HEADER}\n{format_events(self.events)}".encode())
        fsync_folder(path.parent)

    def append(self, event: Event) -> None:
        """Store an event durably."""
        with self._path.open("ab") as file:
            file.write(format_events([event]).encode())
            file.flush()
            os.fsync(file.fileno())
        self.events.append(event)


@dataclass(frozen=True)
class UpdateStore:
    """Keeps the updates of an asynchronous run's current round in the checkpoint's `folder`."""

    folder: Path

    def save(self, state: RunState, plan: RoundPlan, payloads: Mapping[int, bytes]) -> None:
        """Store the payloads of a plan's members durably, and remove those of earlier rounds."""
        arrays: dict[str, Any] = {
            str(client): np.frombuffer(data, np.uint8) for client, data in payloads.items()
        }
        self.folder.mkdir(exist_ok=True)
        file = self.locate(state, plan)
        write_atomically(file, lambda path: np.savez(path, format=FORMAT, **arrays))
        # This also makes the last checkpoint durable, which replaces the earlier updates.
        fsync_folder(self.folder)
        for other in self.folder.glob(f"{UPDATE_PREFIX}*"):
            if not other.name.startswith(_format_update_file_prefix(state)):
                other.unlink()

    def load(self, state: RunState, plan: RoundPlan) -> dict[int, bytes]:
        """Return the payloads of a plan's members; raise FileRefused if any is not stored."""
        file = self.locate(state, plan)
        with (
            wrap_parse_errors(file, "stored updates"),
            file.open("rb") as raw,
            np.load(raw) as archive,
        ):
            updates = upgrade("updates", {**archive, "format": int(archive["format"])}, file)
            return {client: updates[str(client)].tobytes() for client in plan.members.tolist()}

    def locate(self, state: RunState, plan: RoundPlan) -> Path:
        """Return the file of a plan's updates."""
        name = f"{_format_update_file_prefix(state)}{plan.members[0]}-{plan.round_index}.npz"
        return self.folder / name

    def clear(self) -> None:
        """Remove all updates."""
        for file in self.folder.glob(f"{UPDATE_PREFIX}*"):
            file.unlink()


def _format_update_file_prefix(state: RunState) -> str:
    """Return the file name prefix of the updates in the server's current round."""
    # The state of a request has the request's index in place of the server's round.
    index = state.in_flight.exchanges // len(state.clients.counted)
    return f"{UPDATE_PREFIX}{state.clients.run}-{index}-"
