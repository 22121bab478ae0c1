"""Track the nodes that failed the handshake, and match them to the run's missing sites."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from flwr.app import RecordDict

from fedlocal.flower.handshake import HandshakeFailure
from fedlocal.flower.refusals import is_transient
from fedlocal.flower.sites import Site
from fedlocal.utils.version import __version__


@dataclass
class ExcludedNode:
    """A node that is excluded from the run until a later handshake succeeds.

    Attributes:
        objection: The reason.
        pause: Seconds between its last handshake and the next.
        until: Monotonic time of the next handshake.
        refusal: Its reply, unless that was a valid greeting.
        is_duplicate: True if its site has had another node since that handshake.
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
        may_pass = is_transient(self.refusal) and self.objection.version == __version__
        return self.objection.is_permanent and not may_pass


def match_to_sites(
    nodes: Iterable[ExcludedNode],
    sites: Sequence[Site],
    missing: Collection[int],
    names: Collection[str],
) -> dict[int, ExcludedNode]:
    """Return the excluded node that belongs to each missing site, if any, by partition id.

    Args:
        nodes: The nodes that are left out.
        sites: The run's sites, by partition id.
        missing: The partition ids of the sites that the run lacks.
        names: The sites' names in the deployment, if they are known.
    """
    # A node without a name gives its partition id.
    partitions = {str(p): p for p in range(len(sites))}
    partitions |= {site.name: p for p, site in enumerate(sites)}
    matched = dict[int, ExcludedNode]()
    unknown = list[ExcludedNode]()
    for node in nodes:
        name = node.objection.site
        if partitions.get(name) in missing and not node.is_duplicate:
            matched[partitions[name]] = node
        elif name not in partitions and not name.isdecimal() and node.objection.is_permanent:
            unknown.append(node)
    for node in unknown:
        free = [p for p in sorted(missing) if p not in matched]
        # Nodes of version 0.4 send no name, and so may belong to any site.
        if node.objection.site:
            free = [p for p in free if not sites[p].last_answer and sites[p].name not in names]
        if free:
            matched[free[0]] = node
    return matched


def describe_node(node: int, objection: HandshakeFailure) -> str:
    """Return the name of a node for a message."""
    return f"site {objection.site}" if objection.site else f"node {node}"


def describe_refusals(nodes: Mapping[int, ExcludedNode]) -> str:
    """List the nodes with permanent objections and their reasons; "" if there are none.

    The text follows the words "refused by" in an error message.
    """
    names: dict[str, list[str]] = {}
    for node, excluded in nodes.items():
        if excluded.objection.is_permanent:
            names.setdefault(excluded.objection.reason, []).append(
                describe_node(node, excluded.objection)
            )
    return "; and by ".join(
        f"{', '.join(nodes_named)}: {reason}" for reason, nodes_named in names.items()
    )
