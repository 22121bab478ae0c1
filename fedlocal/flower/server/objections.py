"""Decide whether a node that has answered the handshake fits the run's other sites."""

from collections import Counter
from collections.abc import Mapping, Sequence

from fedlocal.data.tables.machines.agreement import check_data_formats_match
from fedlocal.flower.handshake import HandshakeFailure, HandshakeReply
from fedlocal.flower.site_scoring import decode_inferred_scoring
from fedlocal.flower.sites import Site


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

    Args:
        handshake: The node's handshake reply.
        sites: The run's sites, by partition id.
        admitted_handshakes: The handshake replies of the connected sites, by partition id.
        server_schema_json: The server's data schema (columns, classes and scaling) as JSON.
        are_partitions_assigned: Whether the run has settled which site holds which partition.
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
