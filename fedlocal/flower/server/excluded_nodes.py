"""Track the nodes that failed the handshake, and match them to the run's missing sites."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from flwr.app import RecordDict

from fedlocal.flower.handshake import HandshakeFailure
from fedlocal.flower.refusals import is_transient_refusal
from fedlocal.flower.sites import Site
from fedlocal.utils.source_code import __version__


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

    Args:
        nodes: The nodes whose handshakes failed.
        sites: The run's sites, by partition id.
        missing_partition_ids: The partition ids of the sites without an admitted node.
        site_names: The sites' names in the deployment, if they are known.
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
            names.setdefault(excluded.objection.reason, []).append(
                format_node_label(node, excluded.objection)
            )
    return "; and by ".join(
        f"{', '.join(nodes_named)}: {reason}" for reason, nodes_named in names.items()
    )
