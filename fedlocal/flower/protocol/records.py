"""Convert between Flower records and fedlocal's messages, and reject malformed content.

Serialize a `fedlocal.Method`'s messages, updates and scores for Flower, without pickle.

A payload has a checksum, the length of a header in JSON, that header, and tensors as safetensors.
"""

import json
import operator
import re
import struct
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from hashlib import sha256
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import numpy as np
import torch
from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict
from safetensors import SafetensorError
from safetensors.torch import load, save
from torch import Tensor

from fedlocal.data.clients.sequences import BatchOrder
from fedlocal.flower.protocol.plain_records import PAYLOADS, STYPE, bytes_to_array
from fedlocal.methods.evaluation import convert_scores_to_floats
from fedlocal.methods.logs import (
    SCHEDULED_STEPS,
    TAKEN_BATCHES,
    convert_metric_to_float,
    to_column_name,
)
from fedlocal.methods.packing import Packed, copy_tensor, unpack_view
from fedlocal.methods.simulation import SetScores, Update
from fedlocal.rounds.evaluations.scoring import ClientScore
from fedlocal.rounds.run_state import RoundPlan
from fedlocal.utils.arrays import IntArray

VERSION = 2
BROADCAST = "broadcast"
CHECKSUM = "checksum"
RESTART_SEED = "restart-seed"
POSITIONS = "batch-positions"
CHANGED_IN_TRANSIT = "it was changed on its way"
# Largest number of bytes of one client's scores.
MAX_SCORE_BYTES = 1 << 20

_UINT32 = struct.Struct("<I")
# Exceptions that reading a malformed payload may raise.
_DECODE_ERRORS = (
    SafetensorError, struct.error, AttributeError, IndexError, KeyError, OverflowError,
    RuntimeError, TypeError,
)  # fmt: skip
_EVALUATION_SETS = ("train", "test", "validation", "attack", "client")
# No client takes more steps in a round; the clock needs memory for each.
_MAX_STEPS = 10**8
EMPTY_PAYLOAD = Packed("null", ())

# Round of the initial state of a client.
NO_ROUND = -1
# The kinds of states: a client's, and the node's copy of a global model.
CLIENT = "client"
# The kind, the id of the client or the index of the model, and the round that produced the state.
StateKey = tuple[str, int, int]


class RunSpec(NamedTuple):
    """The description from which every machine builds the same run.

    Attributes:
        overrides: The run's command-line overrides.
        digest: Digest of the built run, which must be equal on all machines.
    """

    overrides: str
    digest: str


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

    Args:
        train_request: The request.
        restart_seed: The public seed of a restarted private run.
        batch_positions: Each client's position in its batch sequence; None with
            `batch_order=round`.
    """
    plan = train_request.delivery.plan
    delivery = train_request.delivery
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

    Args:
        data: The bytes that the node has sent.
        metric_names: The names of the expected metrics.
        is_optional: Tells by name whether a metric may be missing, or present without being
            expected.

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

    Args:
        array: The received array.
        size: The required length in bytes, or the maximum if `min_size` is given.
        min_size: The minimum length in bytes, if the length may vary.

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


def encode_payload(packed: Packed, **about: Any) -> bytes:
    """Serialize a message of a `fedlocal.Method` as a checksum, a JSON header and safetensors.

    Args:
        packed: The message, split into its JSON structure and its tensors.
        **about: Further entries for the JSON header, such as the client and the round.
    """
    header = json.dumps(about | {"structure": packed.structure}).encode()
    tensors = save(
        dict(_encode_tensor(index, tensor) for index, tensor in enumerate(packed.tensors))
    )
    body = b"".join([_UINT32.pack(len(header)), header, tensors])
    return _UINT32.pack(zlib.crc32(body)) + body


def decode_payload(data: bytes) -> tuple[Packed, dict[str, Any]]:
    """Verify the checksum of a serialized `fedlocal.Method` message, and deserialize it.

    Returns:
        The message as its JSON structure and CPU tensors, and the further entries of its header,
        such as the client and the round.

    Raises:
        ValueError: The payload is damaged.
    """
    try:
        if _UINT32.unpack_from(data)[0] != zlib.crc32(memoryview(data)[_UINT32.size :]):
            raise ValueError("the message's checksum is wrong: it was damaged in transit")
        start = 2 * _UINT32.size
        end = start + _UINT32.unpack_from(data, _UINT32.size)[0]
        metadata = json.loads(data[start:end])
        tensors = load(data[end:])
        ordered = tuple(_decode_tensor(index, tensors) for index in range(len(tensors)))
        return Packed(metadata.pop("structure"), ordered), metadata
    except _DECODE_ERRORS as error:
        raise ValueError(f"the message cannot be read: {error!r}") from error


def encode_update(update: Update, round_number: int) -> bytes:
    """Serialize a client's training result for the server: its reply, step count and metrics.

    The client id and round are included for validation. The client's persistent state stays on the
    node; only a flag says whether there is one.
    """
    metadata = {"steps": update.steps, "logs": update.logs, "has_state": update.stored is not None}
    return encode_payload(update.reply, client=update.client, round=round_number, **metadata)


def decode_update(
    data: bytes, client: int, round_number: int, frozen_tensors: Mapping[str, Tensor]
) -> Update:
    """Deserialize and validate a client's training result on the server.

    Args:
        data: The bytes that the node has sent.
        client: The id of the client whose result is expected.
        round_number: The round whose result is expected.
        frozen_tensors: Frozen model tensors that both sides have, and that are sent by name only.

    Returns:
        The update. Its field `stored` is only a flag for whether the node keeps a client state.

    Raises:
        ValueError: The payload is damaged, or belongs to another client or round.
    """
    reply, metadata = decode_payload(data)
    try:
        if (metadata["client"], metadata["round"]) != (client, round_number):
            raise ValueError("the reply belongs to another client or round")
        if not (isinstance(steps := metadata["steps"], int) and 0 <= steps <= _MAX_STEPS):
            raise ValueError("the reply has an invalid number of steps")
        unpack_view(reply, frozen_tensors)
        logs = {
            to_column_name(k): convert_metric_to_float(k, v) for k, v in metadata["logs"].items()
        }
        if not 1 <= logs.get(SCHEDULED_STEPS, 1) <= _MAX_STEPS:
            raise ValueError("the reply has an invalid number of steps")
        if not 0 <= logs.get(TAKEN_BATCHES, 0) <= _MAX_STEPS:
            raise ValueError("the reply has an invalid number of batches")
        return Update(client, reply, steps, logs, bool(metadata["has_state"]))
    except _DECODE_ERRORS as error:
        raise ValueError(f"the reply cannot be read: {error!r}") from error


def encode_scores_by_eval_set(scores: SetScores) -> bytes:
    """Serialize one client's scores on each evaluation set."""
    return encode_payload(EMPTY_PAYLOAD, **scores)


def decode_scores_by_eval_set(data: bytes) -> SetScores:
    """Deserialize one client's scores by evaluation set; raise ValueError if they are damaged."""
    _, sets = decode_payload(data)
    try:
        return {name: _parse_client_score(*sets[name]) for name in _EVALUATION_SETS if name in sets}
    except _DECODE_ERRORS as error:
        raise ValueError(f"the scores cannot be read: {error!r}") from error


def _encode_tensor(position: int, tensor: Tensor) -> tuple[str, Tensor]:
    """Return the safetensors key and a CPU copy of the tensor at this position in a message.

    A complex tensor is stored as pairs of reals under a key with the suffix "j", because
    safetensors has no complex128.
    """
    copy = copy_tensor(tensor, torch.device("cpu"))
    if copy.is_complex():
        return f"{position}j", torch.view_as_real(copy)
    return str(position), copy


def _decode_tensor(position: int, tensors: Mapping[str, Tensor]) -> Tensor:
    """Look up a message's tensor number `position` among its loaded safetensors.

    A complex tensor, which is stored as pairs of reals, is converted back.
    """
    pairs = tensors.get(f"{position}j")
    return tensors[str(position)] if pairs is None else torch.view_as_complex(pairs)


def _parse_client_score(metric_values: Any, metric_states: Any) -> ClientScore:
    """Validate a client's evaluation result from parsed JSON, and return it as a ClientScore.

    Args:
        metric_values: The value of each metric, by name.
        metric_states: Each metric's accumulators, such as counts, which the server sums over
            clients.
    """
    for name, state in metric_states.items():
        if name == "accuracy":
            metric_states[name] = {
                key: convert_metric_to_float(key, state[key]) for key in ("right", "counted")
            }
        else:
            for value in state.values():
                # This raises an error unless the value is an array of numbers.
                torch.tensor(value)
    return ClientScore(convert_scores_to_floats(metric_values), metric_states)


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
