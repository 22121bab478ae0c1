"""The closing message, in which the server sends the final global model to the sites."""

from flwr.app import ArrayRecord, ConfigRecord, RecordDict
from torch import Tensor

from fedlocal.flower.protocol.records import bytes_to_array, read_array_bytes
from fedlocal.objective.gradients import LocalParts
from fedlocal.rounds.messages.formats import MessageFormat
from fedlocal.rounds.messages.packing import Header, build_dense_layout, count_message_bytes, pack
from fedlocal.rounds.messages.payload import unpack_checked_message
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.results.model_privacy import Guarantee
from fedlocal.vectors.trees import Tree

# Records that make a request the closing message.
CLOSING = "closing"
GLOBAL_MODEL = "global-model"


def encode_run_end_notice(
    run_name: str, is_finished: bool, guarantee: Guarantee | None = None
) -> RecordDict:
    """Encode the records that tell a site that the run has ended, so that it saves the model.

    Args:
        run_name: Name of the run, for the folder at the sites.
        is_finished: False if the run was stopped.
        guarantee: Epsilon and delta of a private run.
    """
    privacy = {} if guarantee is None else guarantee._asdict()
    return RecordDict(
        {CLOSING: ConfigRecord({"name": run_name, "finished": is_finished, **privacy})}
    )


def encode_global_model(
    sim: Simulation, params: Tensor, buffers: Tree, round_index: int
) -> RecordDict:
    """Encode the final global model for the server's last message, so that the sites can save it.

    Args:
        sim: The run.
        params: The flat parameters, [P].
        buffers: The module's buffers averaged over the clients, such as BatchNorm statistics.
        round_index: The round of the message, which the receiver verifies.
    """
    layout = _build_final_model_wire_format(sim).layout
    data = pack(Header(0, round_index), (params, buffers), layout, params.dtype)
    return RecordDict({GLOBAL_MODEL: ArrayRecord({GLOBAL_MODEL: bytes_to_array(data)})})


def _build_final_model_wire_format(sim: Simulation) -> MessageFormat:
    """Return the uncompressed wire format for the final global model's parameters and buffers."""
    sample = sim.start, sim.averaged_buffers
    layout = build_dense_layout(sample)
    size = count_message_bytes(layout, sim.start.dtype)
    return MessageFormat(sample, layout, size, size)


def decode_global_model(
    sim: Simulation, content: RecordDict, round_index: int
) -> tuple[Tensor, LocalParts]:
    """Decode the final global model from the server's last message, which must be for this round.

    Returns:
        The flat parameters, [P], and a `LocalParts` that holds only the module's buffers.
    """
    array = content.array_records[GLOBAL_MODEL][GLOBAL_MODEL]
    data = read_array_bytes(array, len(array.data))
    _, (params, buffers) = unpack_checked_message(
        _build_final_model_wire_format(sim), data, 0, round_index, sim.start
    )
    return params, LocalParts((), buffers)
