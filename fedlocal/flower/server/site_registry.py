"""Find the node of each site, at the start of a run and whenever a site is missing."""

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from time import monotonic, sleep
from uuid import uuid4

from flwr.app import ConfigRecord, RecordDict
from flwr.serverapp import Grid

from fedlocal.flower.host.event_log import append_event
from fedlocal.flower.host.software import digest_code
from fedlocal.flower.protocol.handshake import (
    CODE_MISMATCH_WARNING,
    HandshakeFailure,
    HandshakeReply,
    add_joined_site_ids,
    decode_handshake_reply,
    encode_handshake,
    read_code_digest,
)
from fedlocal.flower.protocol.held_states import CheckpointedStates
from fedlocal.flower.protocol.records import RunSpec
from fedlocal.flower.protocol.refusals import is_unreadable_data_refusal
from fedlocal.flower.protocol.run_comparison import PARTS
from fedlocal.flower.protocol.sites import (
    LOST_SITES_RECORD,
    RESUMABLE,
    PayloadCount,
    Site,
    SiteActivity,
    Stopped,
    format_site_names,
    save_sites,
)
from fedlocal.flower.protocol.transport import Machine, NodesMissing, exchange_messages
from fedlocal.flower.server.objections import (
    ExcludedNode,
    PendingHandshakes,
    SiteFaultPolicy,
    describe_handshake_refusals,
    find_rejection_reason,
    format_node_label,
    match_excluded_nodes_to_sites,
    sort_by_schema_agreement,
)
from fedlocal.flower.server.site_noise import StepRecord
from fedlocal.utils.files.folder_lock import is_folder_locked
from fedlocal.utils.files.run_layout import STOP, SUMMARY
from fedlocal.utils.run_warnings import get_logger
from fedlocal.utils.source_code import __version__
from fedlocal.utils.text import escape_control_characters, format_count

log = get_logger(__name__)

# Node id of a site that has not completed the handshake.
NO_NODE = 0
# Time limit of a site's answer in a deployment that states none.
SITE_TIMEOUT_SECONDS = 600.0
# Seconds for which a run that could start still waits for its other sites.
GRACE_SECONDS = 15.0
# Longest pause in seconds between two polls for nodes, and between two handshakes with a node that
# was left out.
MAX_POLL_SECONDS = 4.0
MAX_RETRY_SECONDS = 60.0


@dataclass(eq=False)
class SiteRegistry:
    """The server's record of a run's sites, and of the Flower node that currently serves each.

    It sends handshakes to new nodes, admits or excludes them, and waits for missing sites.

    Attributes:
        grid: Flower's access to its nodes.
        run_spec: The specification from which the server and the nodes build the run.
        timeout_seconds: Time limit of a node's answer.
        patience_seconds: How long the run waits for sites that it needs.
        token: The run's unique id, by which a node keeps the states of different runs apart.
        sites: The sites by partition id; in a new run, empty until `wait_for_quorum` is called.
        names: The sites' names in the deployment, for those that have not answered yet.
        outline: The server's columns, classes and scaling as JSON; every site must agree.
        folder: The run's folder, for `sites.json` and the request to stop; None for neither.
        parts: Fingerprints of the run's components, which nodes compare with their own. If "", the
            digests of the whole run must be equal.
        greetings: The latest handshake of each site that has a node, by partition id.
        lost: Partition ids of the sites that have left a run with secure aggregation for good.
        step_record: Counts the DP-SGD steps requested of the sites; None unless they add DP noise.
        noisy_rounds: The last round that each node may have computed in this attempt, by partition
            id; None unless the nodes add secret noise and have no `step_record`.
        checkpointed: The client states of the server's checkpoint, if the nodes hold newer ones in
            memory; None if they write every round's.
        faults: Decides whether the fault of a site stops the run.
        exchanged: The payload bytes of all messages to and from the nodes.
        activity: The sites' updates and open requests.
        node_names: The site for which each node has taken part, by Flower's id.
    """

    grid: Grid
    run_spec: RunSpec
    timeout_seconds: float = SITE_TIMEOUT_SECONDS
    patience_seconds: float = 600.0
    token: str = field(default_factory=lambda: uuid4().hex)
    sites: list[Site] = field(default_factory=list)
    names: Sequence[str] = ()
    outline: str = ""
    folder: Path | None = None
    parts: str = ""
    greetings: dict[int, HandshakeReply] = field(default_factory=dict, init=False)
    lost: set[int] = field(default_factory=set, init=False)
    step_record: StepRecord | None = field(default=None, init=False)
    noisy_rounds: dict[int, int] | None = field(default=None, init=False)
    checkpointed: CheckpointedStates | None = field(default=None, init=False)
    faults: SiteFaultPolicy = field(default_factory=SiteFaultPolicy, init=False)
    exchanged: PayloadCount = field(default_factory=PayloadCount, init=False)
    activity: SiteActivity = field(default_factory=SiteActivity, init=False)
    node_names: dict[int, str] = field(default_factory=dict, init=False)
    _excluded: dict[int, ExcludedNode] = field(default_factory=dict, init=False)
    # Number of partitions according to each node, while a new run has not settled it.
    _claims: dict[int, int] | None = field(default=None, init=False)
    _handshakes: PendingHandshakes | None = field(default=None, init=False)
    _absent: set[int] = field(default_factory=set, init=False)
    # The digest of each site's code in its latest handshake, by the site's name.
    _code_digests: dict[str, str] = field(default_factory=dict, init=False)

    def get_node_id(self, partition: int) -> int:
        """Return Flower's id of a site's latest node."""
        greeting = self.greetings.get(partition)
        return NO_NODE if greeting is None else greeting.machine.node

    def list_machines(self) -> tuple[Machine, ...]:
        """Return each site's node and data summary by partition id, for the checkpoint."""
        return tuple(
            Machine(self.get_node_id(p), p, len(self.sites), site.examples, site.outline)
            for p, site in enumerate(self.sites)
        )

    def add_lost_sites(self, content: RecordDict) -> RecordDict:
        """Add to a message which sites the run has lost, if any; return the content."""
        if self.lost:
            names = [site.name for site in self.sites]
            content[LOST_SITES_RECORD] = ConfigRecord({"sites": names, "lost": sorted(self.lost)})
        return content

    def wait_for_quorum(self, needed: Callable[[int], int], expected: int | None = None) -> None:
        """Wait until enough sites are connected.

        Args:
            needed: Returns how many sites the run needs, given their number W. A finished run
                needs none, and no objection stops it.
            expected: W of a new run until the nodes have stated it.

        Raises:
            NodesMissing: Too few sites connect in time. Raised immediately if every site has
                answered, and too many of them cannot run this job. Unless faults are tolerated,
                one such site is too many.
            Stopped: The operator has asked the run to stop.
        """
        is_new = not self.sites
        began = monotonic()
        pause = 0.5
        last_message = ""
        if is_new:
            self._claims = {}
            self._set_num_sites(expected or len(self.names) or 1)
        while True:
            present = self._refresh_nodes()
            count = len(self.sites) - len(self.lost)
            waited = monotonic() - began
            refusing = sum(one.objection.is_permanent for one in self._match_excluded().values())
            is_complete = len(present) + refusing >= count
            # Without a node, the number of sites is only a guess.
            min_sites = needed(count) if present or not is_new else count
            is_grace_over = waited >= min(GRACE_SECONDS, self.patience_seconds)
            if len(present) >= min_sites and (is_complete or is_grace_over):
                break
            absent = {*range(len(self.sites))} - present - self.lost
            missing = [self.sites[p] for p in sorted(absent)]
            self.mark_awaited(absent)
            if self._is_folder_free():
                self.save()
            if is_complete:
                if not (is_new or self.faults.are_tolerated):
                    # These errors have the remedies for a run that has begun.
                    self._check_faults(range(len(self.sites)), {}, spare=0)
                raise NodesMissing(
                    f"the run is refused by {describe_handshake_refusals(self._excluded)}"
                )
            if waited > self.patience_seconds:
                raise self.build_timeout_error(missing, min_sites)
            is_known = present or expected or self.names or not is_new
            message = f"waiting for {format_site_names(missing) if is_known else 'the sites'}"
            if message != last_message:
                last_message = message
                self.report(message)
            self.wait(pause)
            pause = min(2 * pause, MAX_POLL_SECONDS)
        self._claims = None
        self.mark_awaited(())
        if min_sites and self._match_excluded():
            # A run that is asked to stop still writes and delivers its model.
            self.check_stop()
            if self._is_folder_free():
                self.save()
            self._check_faults(range(len(self.sites)), {}, spare=count)

    def poll_connected(self) -> set[int]:
        """Return the connected sites' partition ids; warn when a site leaves or returns."""
        present = self._refresh_nodes()
        absent = {*range(len(self.sites))} - present - self.lost
        for partition in sorted(absent - self._absent):
            log.warning("site %s is absent", self.sites[partition].name)
        for partition in sorted(self._absent - absent):
            log.warning("site %s is back", self.sites[partition].name)
        self._absent = absent
        return present

    def check_data_faults(
        self, partitions: Collection[int], replies: Mapping[int, RecordDict], spare: int = 0
    ) -> None:
        """Raise NodesMissing if a data fault or a lasting objection of a site stops the run.

        `partitions` are the sites that the run wants to ask, including those without a node. A run
        with `min_nodes` can do without `spare` of them.
        """
        try:
            self._check_faults(partitions, replies, spare)
        except NodesMissing:
            # `status` shows the versions of the sites.
            self.save()
            raise

    def require_handshake(self, partition: int) -> None:
        """Require a new handshake of a site before it is asked again."""
        self.greetings.pop(partition, None)

    def enable_background_handshakes(self) -> None:
        """Make handshakes non-blocking; a site then joins at the first poll after its answer."""
        if self._handshakes is None:
            self._handshakes = PendingHandshakes(self.grid, self.timeout_seconds, self.exchanged)

    def wait(self, seconds: float) -> None:
        """Pause; raise Stopped if the operator has asked the run to stop."""
        self.check_stop()
        sleep(seconds)

    def check_stop(self) -> None:
        """Raise Stopped if the operator has asked the run to stop."""
        if self.folder is not None and (self.folder / STOP).exists():
            raise Stopped

    def mark_awaited(self, partitions: Collection[int]) -> None:
        """Record which sites the run is waiting for."""
        for partition, site in enumerate(self.sites):
            site.is_awaited = partition in partitions

    def report(self, text: str) -> None:
        """Print a line, and add it to the run's log."""
        print(escape_control_characters(text), flush=True)
        append_event(self.folder, text)

    def save(self) -> None:
        """Write the sites, their activity and the exchanged bytes into the run's folder."""
        if self.folder is not None:
            save_sites(self.folder, self.sites, self.exchanged, self.activity)

    def build_timeout_error(self, missing: Sequence[Site], needed: int) -> NodesMissing:
        """Return the error for a run that timed out while waiting for these sites."""
        reasons = describe_handshake_refusals(self._excluded)
        refusals = f"; it is refused by {reasons}" if reasons else ""
        present = len(self.sites) - len(missing)
        can_spare = present > 0 and not self.faults.needs_all_sites
        remedy = f"; to go on without a site, add runtime.min_nodes={present}" if can_spare else ""
        return NodesMissing(
            f"the run needs {format_count(needed, 'site')}, and has had no usable answer from"
            f" {format_site_names(missing)} for {self.patience_seconds:g} s"
            f" (runtime.patience_seconds){refusals}. {RESUMABLE}{remedy}"
        )

    def _check_faults(
        self, partitions: Collection[int], replies: Mapping[int, RecordDict], spare: int
    ) -> None:
        """Do the checks of `check_data_faults` without saving the registry."""
        left_out = {p: one for p, one in self._match_excluded().items() if p in partitions}
        latest = {p: replies.get(p) for p in partitions if p in self.greetings}
        # With another version, the run itself may be what a node cannot build.
        latest |= {p: x.refusal for p, x in left_out.items() if x.objection.version == __version__}
        faults = {
            self.sites[p].name: one
            for p, one in latest.items()
            if one and is_unreadable_data_refusal(one)
        }
        self.faults.check_data(faults, spare)
        self.faults.check_objections({self.sites[p].name: one for p, one in left_out.items()})

    def _match_excluded(self) -> dict[int, ExcludedNode]:
        """Return the excluded node that belongs to each missing site, if any, by partition id."""
        missing = {*range(len(self.sites))} - self.greetings.keys() - self.lost
        return match_excluded_nodes_to_sites(
            self._excluded.values(), self.sites, missing, self.names
        )

    def _is_folder_free(self) -> bool:
        """Return whether the folder holds neither a finished nor an active run."""
        folder = self.folder
        return (
            folder is not None and not (folder / SUMMARY).exists() and not is_folder_locked(folder)
        )

    def _refresh_nodes(self) -> set[int]:
        """Greet unknown nodes if a site lacks one; return the partitions with a connected node.

        A connected node is never replaced, because it holds the clients' state and its local data.
        """
        nodes = [*self.grid.get_node_ids()]
        online = {*nodes}
        now = monotonic()
        if self._handshakes is not None:
            self._handshakes.drop_disconnected(online)
        # A node that returns may have been repaired, or may have other data.
        self._excluded = {node: one for node, one in self._excluded.items() if node in online}
        self.greetings = {p: one for p, one in self.greetings.items() if one.machine.node in online}
        known = {one.machine.node for one in self.greetings.values()}
        known |= {node for node, one in self._excluded.items() if now < one.until}
        unknown = [node for node in nodes if node not in known]
        if unknown and len(self.greetings) < len(self.sites) - len(self.lost):
            self._send_handshakes(unknown)
        return {*self.greetings}

    def _send_handshakes(self, nodes: list[int]) -> None:
        """Send the handshake to these nodes, and admit or exclude each one by its reply."""
        handshake = self.add_lost_sites(encode_handshake(self.run_spec, self.token))
        add_joined_site_ids(handshake, [p for p, site in enumerate(self.sites) if site.examples])
        if self.parts:
            handshake[PARTS] = ConfigRecord({PARTS: self.parts})
        contents = dict.fromkeys(nodes, handshake)
        if self._handshakes is None:
            replies = exchange_messages(
                self.grid, "query", contents, "hello", self.timeout_seconds, self.exchanged
            )
            self._judge_handshakes(nodes, replies)
        else:
            # The first sites of a new run are judged together, by their majority.
            is_first = self._claims is not None and not self.greetings
            hold = min(GRACE_SECONDS, self.patience_seconds / 2) if is_first else 0.0
            ended = self._handshakes.advance(contents, hold)
            self._judge_handshakes([*ended], {node: one for node, one in ended.items() if one})

    def _judge_handshakes(self, nodes: list[int], replies: Mapping[int, RecordDict]) -> None:
        """Admit or leave out each node, given the replies of those that have answered."""
        answers = {node: decode_handshake_reply(node, content) for node, content in replies.items()}
        greetings = [one for node in nodes if isinstance(one := answers.get(node), HandshakeReply)]
        if self._claims is not None and greetings:
            self._claims |= {one.machine.node: one.machine.num_partitions for one in greetings}
            votes = Counter(self._claims.values())
            # It takes a majority of the deployment's sites to overrule their number.
            votes[len(self.names)] += len(self.names) // 2
            self._set_num_sites(max(votes, key=lambda n: (votes[n], n == len(self.sites), n)))
        for node in nodes:
            if not isinstance(answer := answers.get(node), HandshakeReply):
                objection = answer or HandshakeFailure("it has not answered the handshake")
                self._exclude_node(node, objection, replies.get(node))
        for greeting in sort_by_schema_agreement(greetings):
            has_begun = self._claims is None
            objection = find_rejection_reason(
                greeting, self.sites, self.greetings, self.outline, has_begun
            )
            if objection is None:
                self._admit_node(greeting)
                digest = read_code_digest(replies[greeting.machine.node])
                if digest not in (digest_code(), self._code_digests.get(greeting.name)):
                    log.warning("site %s %s", greeting.name, CODE_MISMATCH_WARNING)
                self._code_digests[greeting.name] = digest
            else:
                objection = objection._replace(site=greeting.name, version=greeting.version)
                self._exclude_node(greeting.machine.node, objection)
        admitted = {one.name for one in self.greetings.values()}
        for one in self._excluded.values():
            one.is_duplicate |= one.objection.site in admitted

    def _set_num_sites(self, count: int) -> None:
        """Reset the registry if the number of sites has changed."""
        if count != len(self.sites):
            names = self.names if len(self.names) == count else map(str, range(count))
            self.sites = [*map(Site, names)]
            self.greetings = {}
            self._excluded = {}

    def _admit_node(self, greeting: HandshakeReply) -> None:
        """Register the node that sent this handshake reply as its site's current node."""
        machine = greeting.machine
        self.greetings[machine.partition] = greeting
        self._excluded.pop(machine.node, None)
        site = self.sites[machine.partition]
        site.name = greeting.name
        site.version = greeting.version
        site.device = greeting.device
        site.outline = site.outline or machine.outline
        self.node_names[machine.node] = greeting.name
        site.keeps_models = greeting.keeps_models
        site.record_reply_time()

    def _exclude_node(
        self, node: int, objection: HandshakeFailure, refusal: RecordDict | None = None
    ) -> None:
        """Exclude a node, log the reason once, and schedule its next handshake with backoff."""
        # Neither a silent node nor a crashed ClientApp names its site.
        with_name = objection._replace(site=objection.site or self.node_names.get(node, ""))
        if refusal is not None:
            objection = with_name
        previous = self._excluded.get(node)
        if previous is None or previous.objection != objection:
            log.warning("%s is left out: %s", format_node_label(node, with_name), objection.reason)
        pause = 1.0 if previous is None else min(2 * previous.pause, MAX_RETRY_SECONDS)
        self._excluded[node] = ExcludedNode(objection, pause, monotonic() + pause, refusal)
        for partition, site in enumerate(self.sites):
            if site.name == objection.site and partition not in self.greetings:
                site.version = objection.version or site.version
