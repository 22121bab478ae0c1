"""Share a fallback from traced to eager training steps between the nodes and the server.

The server stores this in its checkpoint and summary. Only a flag with the first affected round
travels, since the text of an error may quote a site's data. In a private or masked run even the
flag stays at the node.
"""

from flwr.app import ConfigRecord, RecordDict

from fedlocal.flower.node import Node
from fedlocal.rounds.trace_status import TraceStatus, describe_affected_rounds

_EAGER = "eager"


def mark_eager(content: RecordDict, status: TraceStatus) -> None:
    """Flag a request or reply if its sender has fallen back from traced to eager steps."""
    if status.reason:
        content[_EAGER] = ConfigRecord(
            {"affected": status.affected_rounds[0] if status.affected_rounds else 0}
        )


def report_trace_status(node: Node, request: RecordDict, reply: RecordDict) -> None:
    """Flag a fallback to eager steps in a reply, unless the server knows or must not know of it."""
    is_private = node.sim.account is not None or node.sim.objective.private is not None
    if not (_EAGER in request or node.is_masked or is_private):
        mark_eager(reply, node.sim.tracing)


def adopt_server_trace_status(node: Node, request: RecordDict, round_number: int) -> None:
    """Begin a round on a node, with eager steps if the request says that tracing has stopped."""
    server_reason = "a node has stopped tracing" if _EAGER in request else ""
    node.sim.tracing.begin_round(round_number, round_number == node.sim.rounds, server_reason)


def adopt_node_trace_status(status: TraceStatus, reply: RecordDict, site: str) -> None:
    """Switch the server's run to eager steps if a site's reply says that its tracing failed."""
    if (record := reply.config_records.get(_EAGER)) is not None:
        first = record.get("affected")
        number = status.round_number
        affected = range(first, number + 1) if isinstance(first, int) and first > 0 else range(0)
        reason = f"tracing failed in round {number} at site {site} (see its log)"
        status.stop(reason + describe_affected_rounds(affected), affected)
