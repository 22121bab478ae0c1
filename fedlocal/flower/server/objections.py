"""Decide which nodes take part in a run: late handshakes, objections, exclusions and faults."""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from time import monotonic

from flwr.app import Message, RecordDict
from flwr.serverapp import Grid

from fedlocal.data.tables.machines.agreement import check_data_formats_match
from fedlocal.flower.protocol.handshake import HandshakeFailure, HandshakeReply
from fedlocal.flower.protocol.refusals import (
    CANNOT_READ,
    REQUEST_FAILED,
    RUN_MISMATCH,
    decode_refusal,
    is_transient_refusal,
    read_refusal_cause,
)
from fedlocal.flower.protocol.site_scoring import decode_inferred_scoring
from fedlocal.flower.protocol.sites import PayloadCount, Site
from fedlocal.flower.protocol.transport import NodesMissing, PendingReply
from fedlocal.utils.source_code import __version__
from fedlocal.utils.text import escape_control_characters

# An error other than a data fault counts as lasting after this many consecutive rounds.
MAX_FAILED_ROUNDS = 3


def find_rejection_reason(
    handshake: HandshakeReply,
    sites: Sequence[Site],
    admitted_handshakes: Mapping[int, HandshakeReply],
    server_schema_json: str,
    are_partitions_assigned: bool,
) -> HandshakeFailure | None:
    """Return why a node that has answered the handshake cannot join the run; None if it can.

    The node must expect the right number of sites, claim a partition id that no other site holds,
    and have a data schema that agrees with the server and the other sites.

    `admitted_handshakes` are those of the connected sites, by partition id.
    `are_partitions_assigned` says whether the run has settled which site holds which partition.
    """
    machine = handshake.machine
    if machine.num_partitions != len(sites):
        counts = f"{machine.num_partitions}, and the run has {len(sites)} sites"
        return HandshakeFailure(f"it was started with num-partitions = {counts}", is_permanent=True)
    if (holder := admitted_handshakes.get(machine.partition)) is not None:
        return HandshakeFailure(
            f"partition {machine.partition} already belongs to site {holder.name} on node"
            f" {holder.machine.node}; give every SuperNode a partition-id of its own"
        )
    known_site = sites[machine.partition]
    is_number = str(machine.partition) in (known_site.name, handshake.name)
    if (
        are_partitions_assigned
        and known_site.last_answer
        and known_site.name != handshake.name
        and not is_number
    ):
        return HandshakeFailure(
            f"its partition {machine.partition} belongs to site {known_site.name}"
        )
    if not machine.outline:
        return None
    connected = {p: one.machine.outline for p, one in admitted_handshakes.items()}
    outlines = {
        f"site {site.name}{' before' * (p == machine.partition)}": connected.get(p, site.outline)
        for p, site in enumerate(sites)
    }
    label = f"site {handshake.name}"
    if outlines.get(label):
        label += f" on node {machine.node}"
    # Sites without an outline have provisional names, and the new site must come last.
    outlines = {name: text for name, text in outlines.items() if text}
    try:
        decode_inferred_scoring(machine.outline)
        check_data_formats_match(
            {"the server": server_schema_json} | outlines | {label: machine.outline}
        )
    except ValueError as error:
        return HandshakeFailure(str(error), is_permanent=True)
    return None


def sort_by_schema_agreement(handshakes: Sequence[HandshakeReply]) -> list[HandshakeReply]:
    """Sort handshakes so that sites with the most widely shared data schema come first.

    Sites are admitted in this order, so an outlier is the one that is excluded.
    """
    counts = Counter(one.machine.outline for one in handshakes)
    votes = {
        outline: sum(
            count for other, count in counts.items() if _are_schemas_compatible(outline, other)
        )
        for outline in counts
    }
    return sorted(handshakes, key=lambda one: -votes[one.machine.outline])


def _are_schemas_compatible(schema_json: str, other_schema_json: str) -> bool:
    """Return whether two data schemas (JSON of columns, classes and scaling) are compatible."""
    try:
        check_data_formats_match({"one": schema_json, "other": other_schema_json})
    except ValueError:
        return False
    return True


@dataclass
class ExcludedNode:
    """A node that is excluded from the run until a later handshake succeeds.

    Attributes:
        objection: Why its last handshake failed.
        pause: Seconds between its last handshake and the next.
        until: Monotonic time of the next handshake.
        refusal: Its error reply or unreadable reply; None if it did not answer, or if the server
            rejected a well-formed reply.
        is_duplicate: True if another node was admitted for the same site.
    """

    objection: HandshakeFailure
    pause: float
    until: float
    refusal: RecordDict | None
    is_duplicate: bool = False

    @property
    def needs_repair(self) -> bool:
        """True if retrying cannot help, so that an operator must repair the node."""
        if self.refusal is None:
            # The server objects to the greeting, for example to the partition of another site.
            return bool(self.objection.site)
        may_pass = is_transient_refusal(self.refusal) and self.objection.version == __version__
        return self.objection.is_permanent and not may_pass


def match_excluded_nodes_to_sites(
    nodes: Iterable[ExcludedNode],
    sites: Sequence[Site],
    missing_partition_ids: Collection[int],
    site_names: Collection[str],
) -> dict[int, ExcludedNode]:
    """Return the excluded node that belongs to each missing site, if any, by partition id.

    Nodes are matched by the site name that they reported. A permanently rejected node with an
    unknown name is assigned to the first missing site that it could belong to.

    `site_names` are the sites' names in the deployment, if they are known.
    """
    # A node without a name gives its partition id.
    partitions = {str(p): p for p in range(len(sites))}
    partitions |= {site.name: p for p, site in enumerate(sites)}
    matched = dict[int, ExcludedNode]()
    unknown = list[ExcludedNode]()
    for node in nodes:
        name = node.objection.site
        if partitions.get(name) in missing_partition_ids and not node.is_duplicate:
            matched[partitions[name]] = node
        elif name not in partitions and not name.isdecimal() and node.objection.is_permanent:
            unknown.append(node)
    for node in unknown:
        free = [p for p in sorted(missing_partition_ids) if p not in matched]
        free = [p for p in free if not sites[p].last_answer and sites[p].name not in site_names]
        if free:
            matched[free[0]] = node
    return matched


def format_node_label(node_id: int, failure: HandshakeFailure) -> str:
    """Return "site <name>" if the failed handshake names the node's site, or else "node <id>"."""
    return f"site {failure.site}" if failure.site else f"node {node_id}"


def describe_handshake_refusals(nodes: Mapping[int, ExcludedNode]) -> str:
    """Format the nodes whose handshakes failed permanently, with the reasons; "" if none did.

    The text follows the words "refused by" in an error message.
    """
    names: dict[str, list[str]] = {}
    for node, excluded in nodes.items():
        if excluded.objection.is_permanent:
            label = format_node_label(node, excluded.objection)
            names.setdefault(excluded.objection.reason, []).append(label)
    return "; and by ".join(
        f"{', '.join(nodes_named)}: {reason}" for reason, nodes_named in names.items()
    )


class SiteFaultPolicy:
    """Decides whether a connected site that keeps failing stops the run or counts as a dropout.

    Its methods identify sites by name, and raise NodesMissing to stop the run.

    Attributes:
        are_tolerated: True if the run continues despite faults while enough other sites answer.
        needs_all_sites: True if the run cannot do without any site, so that error messages do not
            suggest `runtime.min_nodes`.
    """

    def __init__(self) -> None:
        self.are_tolerated = True
        self.needs_all_sites = False
        self._last_refusals = dict[str, RecordDict]()
        self._failed_rounds = Counter[str]()
        # The refusals that have kept sites out of the current exchange.
        self._handshakes = dict[str, RecordDict]()

    def check_data(self, refusals: Mapping[str, RecordDict], spare: int = 0) -> None:
        """Raise NodesMissing if more sites cannot read their data than the run can do without.

        `refusals` has the replies that report a data fault, by site name. A run that tolerates
        faults can do without `spare` sites.
        """
        if len(refusals) > (spare if self.are_tolerated else 0):
            raise self._build_error(_read_refusal_reasons(refusals), "cannot read its data")

    def check_objections(self, left_out: Mapping[str, ExcludedNode]) -> None:
        """Raise NodesMissing if an excluded site needs repair and faults are not tolerated.

        The handshake refusals are stored for `count_round`.
        """
        self._handshakes = {name: one.refusal for name, one in left_out.items() if one.refusal}
        reasons = {name: one.objection.reason for name, one in left_out.items() if one.needs_repair}
        if reasons and not self.are_tolerated:
            raise self._build_error(reasons, "cannot take part")

    def count_round(self, answered: Collection[str], refusals: Mapping[str, RecordDict]) -> None:
        """Count a site's consecutive failed rounds of real arrivals; raise NodesMissing at a limit.

        One error reply counts once, however many rounds pass until the site's next handshake ends.

        `answered` has the names of the sites that gave a usable reply.
        """
        for name in answered:
            del self._failed_rounds[name]
        for name, refusal in {**refusals, **self._handshakes}.items():
            if self._last_refusals.get(name) is refusal:
                continue
            self._last_refusals[name] = refusal
            has_failed = read_refusal_cause(refusal) in (REQUEST_FAILED, RUN_MISMATCH)
            if has_failed and name not in answered and not self.are_tolerated:
                self._failed_rounds[name] += 1
                if self._failed_rounds[name] >= MAX_FAILED_ROUNDS:
                    problem = f"has failed in {MAX_FAILED_ROUNDS} consecutive rounds"
                    raise self._build_error(_read_refusal_reasons({name: refusal}), problem)

    def _build_error(self, reasons: Mapping[str, str], problem: str) -> NodesMissing:
        """Return the error that stops the run, with the common problem and each site's reason."""
        listed = ". ".join(f"site {name} {problem}: {reasons[name]}" for name in sorted(reasons))
        remedy = "repair the site and repeat the command to resume"
        if not self.needs_all_sites:
            remedy += ", or see runtime.min_nodes in docs/deploy/deployment.md"
        return NodesMissing(f"{escape_control_characters(listed)}. The run stops; {remedy}")


def _read_refusal_reasons(refusals: Mapping[str, RecordDict]) -> dict[str, str]:
    """Return the reason from each error reply with which a site refused a request, by site name."""
    return {
        name: refused[1].removeprefix(CANNOT_READ)
        for name, content in refusals.items()
        if (refused := decode_refusal(content))
    }


class PendingHandshakes:
    """Sends handshakes to nodes and polls for the replies, without blocking the training."""

    def __init__(self, grid: Grid, timeout_seconds: float, count: PayloadCount) -> None:
        self._grid = grid
        self._timeout_seconds = timeout_seconds
        self._count = count
        self._pending = dict[int, PendingReply]()
        self._last_empty = monotonic()

    def advance(
        self, contents: Mapping[int, RecordDict], hold_seconds: float
    ) -> dict[int, RecordDict | None]:
        """Send the handshakes in `contents` that are not open yet, and poll for replies.

        While other handshakes are open, the first reply is held back for `hold_seconds`.

        Returns:
            The reply of each finished handshake by node id; None for one that has failed.
        """
        for node, content in contents.items():
            if node not in self._pending:
                message = Message(
                    content, node, "query", ttl=self._timeout_seconds, group_id="hello"
                )
                self._pending[node] = PendingReply(self._grid, message, self._count)
        ended = [node for node in contents if self._pending[node].poll()]
        if not ended:
            self._last_empty = monotonic()
        if len(ended) < len(contents) and monotonic() - self._last_empty < hold_seconds:
            return {}
        return {node: self._pending.pop(node).content for node in ended}

    def drop_disconnected(self, online: set[int]) -> None:
        """Forget the handshakes of nodes that have disconnected, and may never answer them."""
        self._pending = {node: one for node, one in self._pending.items() if node in online}
