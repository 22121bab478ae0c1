"""The messages with which a node of the engine replies with sums instead of its clients' uploads.

The node adds its members' uploads as a rank does, with the weights of the whole cohort. The server
computes these weights too, and joins a node's sums only if they have them.
"""

from io import BytesIO
from typing import Any, NamedTuple

import numpy as np
import torch
from flwr.app import ArrayRecord, RecordDict
from torch import Tensor

from fedlocal.flower.protocol.plain_records import PAYLOADS, bytes_to_array
from fedlocal.flower.protocol.records import encode_reply
from fedlocal.rounds.cohorts.memory_needs import list_individual_update_readers
from fedlocal.rounds.cohorts.streaming import PartialUploads, UploadSums
from fedlocal.rounds.extensions.base import has_synchronous_rounds
from fedlocal.rounds.run_state import RoundPlan, RunState, ServerState
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.checkpoints.checkpoint import from_plain, to_plain
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.running_sums import is_too_large_to_stack
from fedlocal.vectors.trees import Tree, tree_map

# The record of a training request that asks for sums.
SUMS = "sums"


class SumRequest(NamedTuple):
    """The inputs of the weights of a round's sums, besides the run and the uploads.

    Attributes:
        plan: The plan of the whole cohort.
        mixing: The server's state of the aggregation rule.
        num_models: The number of global models.
    """

    plan: RoundPlan
    mixing: Tree
    num_models: int


def should_sum_incrementally(sim: Simulation, num_uploads: int) -> bool:
    """Return whether to add up a round's client uploads one at a time, to save memory.

    This is done if `num_uploads` model updates are too large to stack in one tensor, and the run
    can work with their sums alone.
    """
    return (
        is_too_large_to_stack(num_uploads, len(sim.start))
        and has_synchronous_rounds(sim)
        and not sim.once(list_individual_update_readers)
    )


def encode_sum_request(state: RunState, plan: RoundPlan) -> ArrayRecord:
    """Return the record `SUMS` of a round, which is the same for all nodes."""
    request = SumRequest(plan, state.server.mixing, len(state.server.anchor))
    return ArrayRecord({PAYLOADS: bytes_to_array(_serialize(request))})


def create_node_sums(
    sim: Simulation, content: RecordDict, members: IntArray, choice: Tree
) -> UploadSums:
    """Return empty sums for the uploads of a node's members, as the request `content` asks.

    `choice` has the index of each member's global model, [n]; it is () unless clients choose.
    """
    data = content.array_records[SUMS][PAYLOADS].data
    plan, mixing, num_models = _deserialize(data, sim.start.device)
    places = np.flatnonzero(np.isin(plan.members, members))
    # A node may lack some global models. Weights that read them are NaN, which the server refuses.
    anchor = sim.start.new_full((), torch.nan).expand(num_models, len(sim.start))
    server = _create_blank(ServerState, anchor=anchor, mixing=mixing, buffers=sim.averaged_buffers)
    state = _create_blank(RunState, server=server)
    # The choice of a neighbor stands in for that of another node's member.
    nearest = torch.from_numpy(places.searchsorted(np.arange(len(plan.members))))
    choice = tree_map(lambda own: own[nearest.clamp(max=len(own) - 1)], choice)
    return UploadSums(sim, state, plan, plan.members, choice, places=places)


def encode_summed_reply(sums: UploadSums) -> RecordDict:
    """Return a reply with the sums and all members' numbers in the first member's payload."""
    partial = sums.build_partial()
    return encode_reply([_serialize(partial), *[b""] * (len(partial.places) - 1)])


def decode_summed_payload(client: int, data: bytes) -> PartialUploads | None:
    """Return the sums of a node in host memory, if they travel in this client's payload."""
    return _deserialize(data, torch.device("cpu")) if data else None


def _create_blank[T: (RunState, ServerState)](kind: type[T], **given: Any) -> T:
    """Return a state with only the given fields, since a node knows no others."""
    fields: dict[str, Any] = dict.fromkeys(kind._fields, ())
    return kind(**fields | given)


def _serialize(tree: Tree) -> bytes:
    """Serialize any value that a checkpoint can hold."""
    file = BytesIO()
    torch.save(to_plain(_move_tensors(tree, torch.device("cpu"))), file)
    return file.getvalue()


def _deserialize(data: bytes, device: torch.device) -> Any:
    return _move_tensors(from_plain(torch.load(BytesIO(data), weights_only=True)), device)


def _move_tensors(tree: Tree, device: torch.device) -> Tree:
    return tree_map(lambda leaf: leaf.to(device) if isinstance(leaf, Tensor) else leaf, tree)
