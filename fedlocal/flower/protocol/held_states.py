"""The records with which the server lets the engine's only worker hold client states in memory.

Invariant: a node's file has every state that the server's checkpoint names. Each request says which
these are, so the node never deletes them. Before the server replaces its checkpoint, it has the
nodes add the newer states to their files. Whenever a process dies, the run therefore resumes from
the server's checkpoint, and computes the later rounds again.
"""

from dataclasses import dataclass

from flwr.app import ConfigRecord, RecordDict

from fedlocal.flower.protocol.records import CLIENT, StateKey
from fedlocal.utils.arrays import IntArray

# The record of a request whose node may hold states, with the members' checkpointed rounds.
HOLD = "hold"
# The record of a request to write the members' states to the node's file.
SAVE = "save"


@dataclass
class CheckpointedStates:
    """The client states that the server's checkpoint names.

    Attributes:
        first_round: Index of the round with which this server has begun or resumed the run.
        rounds: The round that has produced each client's state, [K]; `NO_ROUND` for none.
    """

    first_round: int
    rounds: IntArray

    def add_to_request(self, content: RecordDict, members: IntArray) -> None:
        """Let the node hold the states of a request's members."""
        content[HOLD] = ConfigRecord({"rounds": self.rounds[members].tolist()})


def read_checkpointed_states(content: RecordDict, members: IntArray) -> list[StateKey]:
    """Return the keys of the members' states that the server's checkpoint names."""
    rounds: list[int] = content.config_records[HOLD]["rounds"]  # type: ignore[assignment]
    return [(CLIENT, client, one) for client, one in zip(members.tolist(), rounds, strict=True)]
