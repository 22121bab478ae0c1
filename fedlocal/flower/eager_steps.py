"""Tell the server that a node has stopped tracing, and the nodes that the run has.

The server stores this in its checkpoint and summary. Only a flag travels, since the text of an
error may quote a site's data. In a private or masked run even the flag stays at the node.
"""

from flwr.app import ConfigRecord, RecordDict

from fedlocal.flower.node import Node
from fedlocal.rounds.trace_status import TraceStatus

_EAGER = "eager"


def mark_eager(content: RecordDict, status: TraceStatus) -> None:
    """Add the flag to a request or a reply, if its sender has stopped tracing."""
    if status.reason:
        content[_EAGER] = ConfigRecord({"is_late": status.is_late})


def shares_status(node: Node) -> bool:
    """Return whether a node may tell the server that it has stopped tracing."""
    return not node.is_masked and node.sim.account is None and node.sim.objective.private is None


def follow_server(node: Node, request: RecordDict, number: int) -> None:
    """Begin the round with this number on a node."""
    status = node.sim.tracing
    of_server = "a node has stopped tracing" if _EAGER in request else ""
    status.begin_round(number, of_server if shares_status(node) else status.reason)


def follow_node(status: TraceStatus, reply: RecordDict, site: str) -> None:
    """Stop tracing in the server's run, if the reply of this site has the flag."""
    if (record := reply.config_records.get(_EAGER)) is not None:
        rounds = status.describe_unchecked(True) if record.get("is_late") else ""
        status.stop(f"tracing failed in round {status.number} at site {site} (see its log){rounds}")
