"""Convert the server's requests and the nodes' replies to Flower records, and back.

Malformed content is rejected. A request asks for training or an evaluation, or it is the closing
message, with which the server sends the final global model to the sites.
"""

import json
import operator
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from hashlib import sha256
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict
from torch import Tensor

from fedlocal.data.clients.sequences import BatchOrder
from fedlocal.flower.protocol.plain_records import PAYLOADS, STYPE, bytes_to_array
from fedlocal.objective.gradients import LocalParts
from fedlocal.rounds.client.monitors import TraceStatus, describe_faulty_trace_rounds
from fedlocal.rounds.evaluations.scoring import ClientScore
from fedlocal.rounds.messages.formats import MessageFormat
from fedlocal.rounds.messages.packing import Header, build_dense_layout, count_message_bytes, pack
from fedlocal.rounds.messages.payload import unpack_checked_message
from fedlocal.rounds.run_state import RoundPlan
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.results.tensor_files import Guarantee
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.trees import Tree

VERSION = 2
BROADCAST = "broadcast"
CHECKSUM = "checksum"
RESTART_SEED = "restart-seed"
POSITIONS = "batch-positions"
CHANGED_IN_TRANSIT = "it was changed on its way"
# Largest number of bytes of one client's scores.
MAX_SCORE_BYTES = 1 << 20

# Round of the initial state of a client.
NO_ROUND = -1
# The kinds of states: a client's, and the node's copy of a global model.
CLIENT = "client"
# The kind, the id of the client or the index of the model, and the round that produced the state.
StateKey = tuple[str, int, int]

# Records that make a request the closing message.
CLOSING = "closing"
GLOBAL_MODEL = "global-model"

# Record that flags a fallback from traced to eager training steps. Only the first affected round
# travels with it, since the text of an error may quote a site's data.
EAGER = "eager"


class RunSpec(NamedTuple):
    """The description from which every machine builds the same run.

    Attributes:
        overrides: The run's command-line overrides.
        digest: Digest of the built run, which must be equal on all machines.
    """

    overrides: str
    digest: str


class Delivery(NamedTuple):
    """The round plan and the serialized global models that the server sends to one node.

    Attributes:
        plan: Which S clients of the node take part in the round, and their local steps.
        counted_rounds: For each of these clients, the last round whose update the server accepted,
            [S]; `NO_ROUND` for none. The node continues from the client's state after that round.
        model_indices: Sorted indices of the R global models that are sent, [R]. These are client
            ids if the server keeps a model for each client.
        has_full_models: True for full models, False for deltas since the previous round.
        payloads: The serialized models or deltas, [R]. If the server requests only gradients,
            the models are uncompressed.
    """

    plan: RoundPlan
    counted_rounds: IntArray
    model_indices: IntArray
    has_full_models: bool
    payloads: tuple[bytes, ...]

    def list_counted_states(self) -> list[StateKey]:
        """Return the key of the state from which each requested client continues."""
        pairs = zip(self.plan.members.tolist(), self.counted_rounds.tolist(), strict=True)
        return [(CLIENT, client, counted) for client, counted in pairs]


class TrainRequest(NamedTuple):
    """The server's request that a node train or evaluate clients.

    Attributes:
        run: The run's unique id (its token), which keeps the states of different runs apart.
        run_spec: The description from which the node builds the run.
        delivery: The round plan and the global models.
    """

    run: str
    run_spec: RunSpec
    delivery: Delivery


def encode_run_spec(run_spec: RunSpec) -> ConfigRecord:
    """Encode a run's overrides and digest, with the message format version, for a node."""
    return ConfigRecord({"version": VERSION, **run_spec._asdict()})


def decode_run_spec(content: RecordDict) -> RunSpec:
    """Read the run's command-line overrides and expected digest from a server's message.

    Raises:
        ValueError: The message has another format version.
    """
    record = content.config_records["pact"]
    if record["version"] != VERSION:
        raise ValueError(
            f"the message is of version {record['version']}, this machine reads {VERSION}; install"
            " the same fedlocal on the server and the nodes"
        )
    return RunSpec(str(record["overrides"]), str(record["digest"]))


def encode_train_request(
    train_request: TrainRequest,
    restart_seed: int | None = None,
    batch_positions: IntArray | None = None,
) -> RecordDict:
    """Encode a request as the content of a message to a node.

    `restart_seed` is the public seed of a restarted private run. `batch_positions` has each
    client's position in its batch sequence; it is None with `batch_order=round`.
    """
    delivery = train_request.delivery
    plan = delivery.plan
    head = ConfigRecord(
        {
            **encode_run_spec(train_request.run_spec),
            "run": train_request.run,
            "round": plan.round_index,
            "first-step": plan.first_step,
            "whole": delivery.has_full_models,
            "gradients_only": plan.gradients_only,
            "scores": plan.scores,
            "invited": plan.invited.tolist(),
            "members": plan.members.tolist(),
            "steps": plan.steps.tolist(),
            "counted": delivery.counted_rounds.tolist(),
            "rows": delivery.model_indices.tolist(),
            "sizes": [len(payload) for payload in delivery.payloads],
        }
    )
    if restart_seed is not None:
        head[RESTART_SEED] = restart_seed
    if batch_positions is not None:
        head[POSITIONS] = batch_positions.tolist()
    head[CHECKSUM] = compute_checksum(head)
    return RecordDict({"pact": head, BROADCAST: _join_payloads(delivery.payloads)})


def decode_train_request(content: RecordDict) -> TrainRequest:
    """Decode the request in a message from the server, and verify its checksum.

    Raises:
        ValueError: The payload array has the wrong length, or the header was changed in transit.
    """
    head = content.config_records["pact"]
    if head.get(CHECKSUM) != compute_checksum(head):
        raise ValueError(CHANGED_IN_TRANSIT)
    ints = {key: np.array(head[key], dtype=np.int64) for key in ("invited", "members", "steps")}
    plan = RoundPlan(
        round_index=int(head["round"]),  # type: ignore[arg-type]
        first_step=int(head["first-step"]),  # type: ignore[arg-type]
        current=np.full(len(ints["invited"]), not head["whole"]),
        gradients_only=bool(head["gradients_only"]),
        scores=bool(head["scores"]),
        invited=ints["invited"],
        members=ints["members"],
        steps=ints["steps"],
    )
    payloads = tuple(_split_payloads(content.array_records[BROADCAST], head["sizes"]))
    run = parse_run_token(head)
    counted = np.array(head["counted"], dtype=np.int64)
    rows = np.array(head["rows"], dtype=np.int64)
    delivery = Delivery(plan, counted, rows, bool(head["whole"]), payloads)
    return TrainRequest(run, decode_run_spec(content), delivery)


def parse_run_token(header: Mapping[str, Any]) -> str:
    """Return the run's unique id (its token) from a message's header record.

    The id must be 1 to 64 letters, digits or underscores, because nodes use it in file names.

    Raises:
        KeyError, ValueError: There is no valid token.
    """
    run = str(header["run"])
    if not re.fullmatch(r"\w{1,64}", run):
        raise ValueError(f"{run[:80]!r} is not a valid run token")
    return run


def read_restart_seed(content: RecordDict) -> int | None:
    """Return the fresh seed that the server sends after a differentially private run restarts.

    The seed is for the batches and the DP noise. The result is None if the request has none.

    Raises:
        ValueError: The value is not a valid seed.
    """
    seed = content.config_records["pact"].get(RESTART_SEED)
    if seed is None or (isinstance(seed, int) and seed >= 0):
        return seed
    raise ValueError(f"{str(seed)[:80]!r} is not a valid seed")


def read_batch_positions(content: RecordDict, order: BatchOrder) -> IntArray | None:
    """Read from a request where each of its S clients continues in its mini-batch sequence, [S].

    The result is None if `order` is "round", where a round's batches depend on no earlier round.

    Raises:
        ValueError: A requested client has no valid position.
    """
    if order == "round":
        return None
    head = content.config_records["pact"]
    positions: Any = head.get(POSITIONS)
    has_all = isinstance(positions, list) and np.shape(positions) == np.shape(head["members"])
    if not (has_all and all(isinstance(one, int) and 0 <= one < 1 << 62 for one in positions)):
        raise ValueError(f"batch_order={order} needs each client's position, got {positions!r:.80}")
    return np.array(positions, dtype=np.int64)


def compute_checksum(*records: Mapping[str, Any]) -> str:
    """Return the SHA-256 digest of the records' keys and values, except any "checksum" entry."""
    values = [sorted((k, v) for k, v in record.items() if k != CHECKSUM) for record in records]
    return sha256(json.dumps(values, default=str).encode()).hexdigest()


def encode_reply(payloads: Sequence[bytes]) -> RecordDict:
    """Pack serialized results, one per client in the request's order, into a node's reply."""
    metadata = MetricRecord({"version": VERSION, "sizes": [len(payload) for payload in payloads]})
    return RecordDict({"uploads": _join_payloads(payloads), "about": metadata})


def encode_score(score: ClientScore) -> bytes:
    """Serialize a client's evaluation result as JSON bytes."""
    return json.dumps(score._asdict()).encode()


def decode_score(
    data: bytes, metric_names: Iterable[str], is_optional: Callable[[str], bool]
) -> ClientScore:
    """Parse and validate a client's evaluation result from JSON bytes.

    `is_optional` tells by name whether a metric may be missing, or present although it is not among
    the expected `metric_names`.

    Raises:
        ValueError: Too many bytes, other names, or values that are not numbers.
    """
    if len(data) > MAX_SCORE_BYTES:
        raise ValueError(
            f"scores of {MAX_SCORE_BYTES} bytes at most were expected, got {len(data)}"
        )
    try:
        parsed = json.loads(data)
        values = parsed["values"]
        states = parsed["states"]
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise ValueError(f"the scores cannot be read: {error}") from error
    has_numbers = isinstance(values, dict) and all(
        value is None or isinstance(value, int | float) for value in values.values()
    )
    has_names = has_numbers and all(map(is_optional, {*values} ^ {*metric_names}))
    if not has_names or not isinstance(states, dict):
        raise ValueError(
            f"scores of {', '.join(metric_names)} were expected, got {str(parsed)[:200]}"
        )
    return ClientScore(values, states)


def decode_reply(content: RecordDict, num_clients: int) -> Iterator[bytes]:
    """Split a node's reply into one serialized result for each of its `num_clients` clients.

    Raises:
        ValueError: The reply's format version, number of results or total length is wrong.
    """
    metadata = content.metric_records.get("about", {})
    if metadata.get("version") != VERSION:
        raise ValueError(
            f"a reply of version {VERSION} was expected, got {metadata.get('version')}"
        )
    sizes = metadata.get("sizes")
    if not isinstance(sizes, list) or len(sizes) != num_clients:
        raise ValueError(f"{num_clients} payloads were expected, got the lengths {str(sizes)[:80]}")
    return _split_payloads(content.array_records.get("uploads", {}), sizes)


def _join_payloads(payloads: Sequence[bytes]) -> ArrayRecord:
    """Concatenate byte strings into an ArrayRecord with one array; their lengths are not stored."""
    return ArrayRecord({PAYLOADS: bytes_to_array(b"".join(payloads))})


def _split_payloads(arrays: Mapping[str, Array], sizes: Any) -> Iterator[bytes]:
    """Split the "payloads" array of a message into byte strings with the lengths `sizes`.

    Raises:
        ValueError: The array is missing, or does not match `sizes`.
    """
    try:
        ends = [0, *accumulate(map(operator.index, sizes))]
        data = read_array_bytes(arrays[PAYLOADS], ends[-1])
    except (KeyError, TypeError) as error:
        raise ValueError(f"there are no payloads of these lengths: {error!r}") from error
    return (data[begin:end] for begin, end in pairwise(ends))


def read_array_bytes(array: Array, size: int, min_size: int | None = None) -> bytes:
    """Validate a received Flower array that wraps raw bytes, and return those bytes.

    No memory is allocated for the size that the sender declares.

    `size` is the required length in bytes, or the maximum if `min_size` is given.

    Raises:
        ValueError: The array's serialization type, dtype, shape or length is wrong.
    """
    length = len(array.data)
    wanted = min(max(length, size if min_size is None else min_size), size)
    declared = array.stype, array.dtype, tuple(array.shape)
    if declared != (STYPE, "uint8", (wanted,)):
        raise ValueError(f"an array {(STYPE, 'uint8', (wanted,))} was expected, got {declared}")
    if length != wanted:
        raise ValueError(f"an array of {wanted} bytes was declared, it holds {length}")
    return array.data


def list_partition_clients(num_clients: int, partition: int, num_partitions: int) -> IntArray:
    """Return the ids of the clients that the node with this partition id hosts.

    >>> [list_partition_clients(5, p, 2).tolist() for p in range(2)]
    [[0, 1, 2], [3, 4]]
    """
    return np.array_split(np.arange(num_clients), num_partitions)[partition]


def map_clients_to_partitions(num_clients: int, num_partitions: int) -> IntArray:
    """Return the partition id of each client, [K].

    >>> map_clients_to_partitions(5, 2).tolist()
    [0, 0, 0, 1, 1]
    """
    sizes = [*map(len, np.array_split(np.arange(num_clients), num_partitions))]
    return np.repeat(np.arange(num_partitions), sizes)


def encode_run_end_notice(
    run_name: str,
    is_finished: bool,
    guarantee: Guarantee | None = None,
    selected_round: int | None = None,
) -> RecordDict:
    """Encode the records that tell a site that the run has ended, so that it saves the model.

    `run_name` names the folder at the sites, and `is_finished` is False if the run was stopped.
    `selected_round` is the round of the model if the run selects one.
    """
    notice: dict[str, Any] = {"name": run_name, "finished": is_finished}
    notice |= {} if guarantee is None else guarantee._asdict()
    notice |= {} if selected_round is None else {"selected_round": selected_round}
    return RecordDict({CLOSING: ConfigRecord(notice)})


def encode_global_model(
    sim: Simulation, params: Tensor, buffers: Tree, round_index: int
) -> RecordDict:
    """Encode the final global model for the server's last message, so that the sites can save it.

    `params` are the flat parameters, [P], and `buffers` the module's buffers averaged over the
    clients. The receiver verifies `round_index`.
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


def add_eager_fallback_flag(content: RecordDict, status: TraceStatus) -> None:
    """Add a flag to a message if its sender has fallen back from traced to eager training steps.

    Traced steps replay a recorded graph of the training step; eager steps run the Python code. The
    flag holds the first round that a faulty trace may have affected, or 0.
    """
    if status.reason:
        content[EAGER] = ConfigRecord(
            {"affected": status.affected_rounds[0] if status.affected_rounds else 0}
        )


def adopt_node_eager_fallback(status: TraceStatus, reply: RecordDict, site: str) -> None:
    """Turn tracing off in the server's `status` if a site's reply says that it failed there."""
    if (record := reply.config_records.get(EAGER)) is not None:
        first = record.get("affected")
        number = status.round_number
        affected = range(first, number + 1) if isinstance(first, int) and first > 0 else range(0)
        reason = f"tracing failed in round {number} at site {site} (see its log)"
        status.stop(reason + describe_faulty_trace_rounds(affected), affected)
