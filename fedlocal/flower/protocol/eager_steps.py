"""Share a fallback from traced to eager training steps between the nodes and the server.

The server stores this in its checkpoint and summary. Only a flag with the first affected round
travels, since the text of an error may quote a site's data. In a private or masked run even the
flag stays at the node.
"""

from flwr.app import ConfigRecord, RecordDict

from fedlocal.flower.node.node import Node
from fedlocal.rounds.client.trace_status import TraceStatus, describe_faulty_trace_rounds

EAGER = "eager"


def add_eager_fallback_flag(content: RecordDict, status: TraceStatus) -> None:
    """Add a flag to a message if its sender has fallen back from traced to eager training steps.

    Traced steps replay a recorded graph of the training step; eager steps run the Python code. The
    flag holds the first round that a faulty trace may have affected, or 0.
    """
    if status.reason:
        content[EAGER] = ConfigRecord(
            {"affected": status.affected_rounds[0] if status.affected_rounds else 0}
        )


def flag_eager_fallback_in_reply(node: Node, request: RecordDict, reply: RecordDict) -> None:
    """Flag in a node's reply that the node has fallen back from traced to eager training steps.

    The flag is omitted if the `request` already has it. It is also omitted with differential
    privacy or secure aggregation, where it could reveal something about the site's data.
    """
    is_private = node.sim.account is not None or node.sim.objective.private is not None
    if not (EAGER in request or node.is_masked or is_private):
        add_eager_fallback_flag(reply, node.sim.tracing)


def adopt_server_trace_status(node: Node, request: RecordDict, round_number: int) -> None:
    """Update a node's tracing status at the start of a round, from the server's request.

    Traced steps replay a recorded graph of the training step; eager steps run the Python code. If
    the request says that tracing has stopped in the run, this node switches to eager steps too.
    """
    server_reason = "a node has stopped tracing" if EAGER in request else ""
    node.sim.tracing.begin_round(round_number, round_number == node.sim.rounds, server_reason)


def adopt_node_eager_fallback(status: TraceStatus, reply: RecordDict, site: str) -> None:
    """Turn tracing off in the server's `status` if a site's reply says that tracing failed there.

    Traced steps replay a recorded graph of the training step; eager steps run the Python code.
    """
    if (record := reply.config_records.get(EAGER)) is not None:
        first = record.get("affected")
        number = status.round_number
        affected = range(first, number + 1) if isinstance(first, int) and first > 0 else range(0)
        reason = f"tracing failed in round {number} at site {site} (see its log)"
        status.stop(reason + describe_faulty_trace_rounds(affected), affected)
