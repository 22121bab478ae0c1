"""The records that `strategy_of` and `local_round` exchange, and a client's stored state."""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from hashlib import sha256
from logging import getLogger
from math import isfinite
from typing import Any, NamedTuple

import numpy as np
import torch
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, MetricRecord, RecordDict
from torch import Tensor

from fedlocal.flower.protocol.records import CHANGED_IN_TRANSIT, CHECKSUM, compute_checksum
from fedlocal.rounds.run_state import ClientState
from fedlocal.vectors.trees import ParamSpec, Tree, leaves, tree_map

log = getLogger(__name__)

RECORD = "fedlocal"
CONTROLS = "fedlocal-controls"
UPLOAD = "upload"
STATE = "fedlocal-state"


class RoundInstructions(NamedTuple):
    """The server's instructions to a client, sent with the model and a checksum.

    Attributes:
        run: The run's unique id.
        round_index: Index of the round, from 0.
        client: The client's id.
        num_clients: Number of clients, K.
        counted: The last round in which the server accepted this client's update; -1 for none.
        seed: Seed of the random numbers for compression.
        method: Hash of the server's strategy, which the client's strategy must match.
        controls: Hash of the control variates in the message, to detect changes in transit.
    """

    run: str
    round_index: int
    client: int
    num_clients: int
    counted: int
    seed: int
    method: str
    controls: str

    def merge_with_config(self, config: ConfigRecord) -> ConfigRecord:
        """Return the user's config with these fields added; Flower's mods expect one record."""
        values = self._asdict()
        values[CHECKSUM] = compute_checksum(values)
        return ConfigRecord({**config} | {f"{RECORD}.{k}": v for k, v in values.items()})

    @classmethod
    def from_content(cls, content: RecordDict) -> RoundInstructions:
        """Decode and validate the instructions in a message from the server.

        Raises:
            ValueError: The message has no instructions, or they or the control variates were
                changed in transit.
        """
        prefix = f"{RECORD}."
        for config in content.config_records.values():
            fields = {k.removeprefix(prefix): v for k, v in config.items() if k.startswith(prefix)}
            if fields:
                task = _decode_checked_record(cls, fields)
                if task.controls != digest_arrays(content.array_records.get(CONTROLS)):
                    raise ValueError(CHANGED_IN_TRANSIT)
                return task
        raise ValueError(
            "the message does not come from a fedlocal method; the ServerApp must use"
            " fedlocal.flower.strategy_of"
        )


class TrainingReport(NamedTuple):
    """A client's report of its local training, sent with its update and a checksum.

    Attributes:
        examples: Number of the client's examples.
        steps: Number of local steps.
        lr: Mean learning rate of the steps.
        step_sum: Distance that the steps move a model along a constant gradient of 1.
        length: The same distance, including the strategy's proximal term.
        trained: Names of the model's trained parameters.
        buffers: Names of the model's buffers.
        tied: Aliases of tied trained parameters, as "name=trained name".
        arrays: Digest of the update if the client's state depends on it; "" if Flower's mods may
            change the update.
    """

    examples: float
    steps: int
    lr: float
    step_sum: float
    length: float
    trained: list[str]
    buffers: list[str]
    tied: list[str]
    arrays: str

    def to_record(self) -> ConfigRecord:
        """Encode the report as a ConfigRecord with a checksum."""
        values = self._asdict()
        return ConfigRecord({**values, CHECKSUM: compute_checksum(values)})

    @classmethod
    def from_content(cls, content: RecordDict) -> TrainingReport:
        """Decode and validate the training report in a client's reply.

        Raises:
            ValueError: The reply has no report, or the report was changed in transit or holds
                invalid numbers.
        """
        if RECORD not in content.config_records:
            raise ValueError("it is not the message that `local_round(...).reply` returns")
        work = _decode_checked_record(cls, content.config_records[RECORD])
        if not (work.steps >= 1 and all(map(isfinite, (work.lr, work.step_sum, work.length)))):
            raise ValueError(f"it took {work.steps} steps with learning rate {work.lr}")
        return work


def _decode_checked_record[Record: (RoundInstructions, TrainingReport)](
    record_class: type[Record], values: Mapping[str, Any]
) -> Record:
    """Verify the checksum of `values`, and build the named tuple `record_class` from them.

    Raises:
        ValueError: The checksum is wrong, or the other keys are not the tuple's fields.
    """
    expected_keys = {*record_class._fields, CHECKSUM}
    if values.get(CHECKSUM) != compute_checksum(values) or values.keys() != expected_keys:
        raise ValueError(CHANGED_IN_TRANSIT)
    return record_class(**{key: values[key] for key in record_class._fields})


def digest_arrays(record: ArrayRecord | None) -> str:
    """Return the SHA-256 of a record's array names, dtypes, shapes and data; "" if it has none."""
    if not record:
        return ""
    digest = sha256()
    for key in sorted(record):
        digest.update(repr((key, record[key].dtype, *record[key].shape)).encode())
        digest.update(record[key].data)
    return digest.hexdigest()


def decode_tree(record: ArrayRecord | None, like: Tree) -> Tree:
    """Decode a record's tensors into the structure of `like`; return `like` if `record` is None."""
    if record is None:
        return like
    tensors = (torch.from_numpy(record[key].numpy().copy()) for key in sorted(record))
    return tree_map(lambda _: next(tensors), like)


def encode_tree(tree: Tree) -> ArrayRecord:
    """Convert nested tensors to a Flower record, keyed by their positions in traversal order."""
    arrays = {f"{i:04}": Array(leaf.detach().cpu().numpy()) for i, leaf in enumerate(leaves(tree))}
    return ArrayRecord(arrays)


def store_client_state(
    context: Context,
    instructions: RoundInstructions,
    state_before: ClientState,
    state_after: ClientState,
) -> None:
    """Store a client's states from before and after a round in Flower's `context.state`.

    The earlier state is needed if the reply never reaches the server. States are stored under the
    run id in `instructions`, since a ServerApp may run several strategies in turn.
    """
    key = f"{STATE}-{instructions.run}"
    context.state[key] = encode_tree((state_before, state_after))
    context.state[f"{key}-round"] = ConfigRecord({"round": instructions.round_index})


def load_client_state(
    context: Context, instructions: RoundInstructions, initial_state: ClientState
) -> ClientState:
    """Load a client's state as of the last round in which the server accepted its update.

    `instructions` names that round. If Flower's `context.state` holds no state yet, return
    `initial_state`.

    Raises:
        RuntimeError: No state is stored, although the server has counted a round.
        ValueError: The stored state belongs to other layers.
    """
    key = f"{STATE}-{instructions.run}"
    if key not in context.state:
        if instructions.counted >= 0 and next(leaves(initial_state), None) is not None:
            raise RuntimeError(
                f"the state of client {instructions.client} after round"
                f" {instructions.counted + 1} is lost because its SuperNode was restarted; start"
                " the run again"
            )
        return initial_state
    before, after = decode_tree(context.state.array_records[key], (initial_state, initial_state))
    if [leaf.shape for leaf in leaves(after)] != [leaf.shape for leaf in leaves(initial_state)]:
        raise ValueError(
            "the model trains other layers than in the client's last round, and its state belongs"
            " to the earlier layers; freeze the same layers in every round"
        )
    round_record = context.state.config_records[f"{key}-round"]
    return after if round_record["round"] == instructions.counted else before


def select_common_metrics(metrics: list[RecordDict]) -> list[RecordDict]:
    """Reduce the clients' metric records to a common set of metrics, so they can be averaged.

    A metric is kept if more than half of the clients report it. A client that lacks any kept metric
    is dropped, since the means would otherwise be wrong. A warning reports any such omission.
    """

    def forms(one: RecordDict) -> set[tuple[str, int]]:
        """Return each metric's name and list length; -1 for a scalar."""
        values = one.metric_records["metrics"].items()
        return {(key, len(v) if isinstance(v, list) else -1) for key, v in values}

    counts = Counter(form for one in metrics for form in forms(one))
    common = {form for form, count in counts.items() if 2 * count > len(metrics)}
    complete = [one for one in metrics if common <= forms(one)]
    if len(complete) < len(metrics) or counts.keys() > common:
        names = ", ".join(sorted(key for key, _ in common))
        log.warning(
            "clients report different metrics; the means are of %s over %d of %d clients",
            names, len(complete), len(metrics),
        )  # fmt: skip
    selected = []
    for one in complete:
        record = MetricRecord({key: one.metric_records["metrics"][key] for key, _ in common})
        selected.append(RecordDict({"metrics": record}))
    return selected


@dataclass(frozen=True)
class ModelLayout:
    """Converts between a model's named Flower arrays and flat parameter and buffer vectors.

    Attributes:
        trained: Names and shapes of the trained parameters.
        buffers: Names and shapes of the buffers.
        tied: For each alias of a tied parameter, the alias and the name in `trained`.
    """

    trained: ParamSpec
    buffers: ParamSpec
    tied: tuple[tuple[str, str], ...]

    @classmethod
    def from_report(cls, arrays: ArrayRecord, report: TrainingReport) -> ModelLayout:
        """Return the layout of a model that a client has trained.

        Raises:
            KeyError: A name that the model does not have.
            ValueError: Nothing is trained, or tied parameters have different shapes.
        """
        trained, buffers = (
            ParamSpec(tuple(names), tuple(tuple(arrays[name].shape) for name in names))
            for names in (report.trained, report.buffers)
        )
        if not trained.names:
            raise ValueError("no parameter of its model is trained")
        tied = tuple(
            (name, other) for name, _, other in (one.partition("=") for one in report.tied)
        )
        for name, other in tied:
            if other not in report.trained or arrays[name].shape != arrays[other].shape:
                raise ValueError(f"{name} cannot be tied to {other}")
        return cls(trained, buffers, tied)

    def is_compatible(self, arrays: ArrayRecord) -> bool:
        """Return whether the arrays have all names and shapes of this layout."""
        return all(
            name in arrays and tuple(arrays[name].shape) == shape
            for spec in (self.trained, self.buffers)
            for name, shape in zip(spec.names, spec.shapes, strict=True)
        )

    def flatten_arrays(self, arrays: ArrayRecord, like: Tensor) -> tuple[Tensor, Tree]:
        """Return the trained parameters [P] and the buffers [B] of named arrays.

        Raises:
            ValueError: An array cannot be read or has another shape.
        """
        tensors = {}
        for spec in (self.trained, self.buffers):
            for name, shape in zip(spec.names, spec.shapes, strict=True):
                tensors[name] = _to_tensor(name, arrays[name])
                if tensors[name].shape != shape:
                    raise ValueError(f"{name} must be {shape}, got {tuple(tensors[name].shape)}")
        buffers = self.buffers.flat(tensors, like) if self.buffers.names else ()
        return self.trained.flat(tensors, like), buffers

    def to_array_record(self, x: Tensor, buffers: Tree, before: ArrayRecord) -> ArrayRecord:
        """Return the arrays of `before`, with new trained parameters `x` and new buffers."""
        new = self.trained.named(x)
        if self.buffers.names:
            new |= self.buffers.named(buffers)
        new |= {name: new[trained] for name, trained in self.tied}
        return ArrayRecord(
            {
                name: _cast_like(array, new[name].numpy()) if name in new else array
                for name, array in before.items()
            }
        )


def _to_tensor(name: str, array: Array) -> Tensor:
    """Convert a Flower array to a tensor; raise a ValueError that names it if it is corrupt."""
    try:
        return torch.from_numpy(array.numpy().copy())
    except Exception as error:
        raise ValueError(f"{name} cannot be read ({type(error).__name__})") from error


def _cast_like(old_array: Array, new_values: np.ndarray) -> Array:
    """Return `new_values` as a Flower array with the dtype of `old_array`.

    For an integer dtype the values are rounded. One that equals its old value up to floating-point
    error keeps the old value exactly.
    """
    before = old_array.numpy()
    if not np.issubdtype(before.dtype, np.integer):
        return Array(new_values.astype(before.dtype))
    same = np.isclose(new_values, before, rtol=1e-6, atol=0)
    return Array(np.where(same, before, np.rint(new_values)).astype(before.dtype))
