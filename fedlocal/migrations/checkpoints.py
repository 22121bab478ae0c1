"""Migrate a checkpoint, and find the global model in one that does not name its weights.

Each container in a checkpoint is a list of its kind and its content. Formats before 8 do not name
the weights; the functions that find them read an upgraded checkpoint, and build none of its
classes.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from itertools import combinations
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedlocal.migrations.names import translate_extension_name, translate_tuple_name
from fedlocal.migrations.rules import infer_writer_version, list_later_corrections, parse_release
from fedlocal.migrations.states import parse_method_state
from fedlocal.utils.files.run_layout import PARTITION

if TYPE_CHECKING:
    from torch import Tensor


# The position of the field of `RunState` that was False if the run had the clock of 0.3. The
# extensions' states followed it.
_CLOCK_FIELD = 20
# Prefix of the extensions' keys by which 0.6 to 0.10 kept a fault of an earlier release for a run.
_KEPT_FAULT_PREFIX = "legacy "

Content = Mapping[str, Any]
# The input shape of a model, its number of outputs, and its number of tokens or None.
Sizes = tuple[tuple[int, ...], int, int | None]

# Models with more buffers are not searched for the subset that a vector holds.
_MAX_SEARCHED_BUFFERS = 12
# The loaders whose targets are tokens.
_LANGUAGE_LOADERS = ("instructions", "text", "tokens")
# The states of clients whose model is their first field plus the server's message.
_ADDED_MEMORIES = (
    "fedlocal:GossipClientState",
    "fedlocal:NodeMemory",
    "strategies.cocod_sgd:LastLocalUpdate",
    "strategies.cser:LocalError",
)
_LENGTH_KEYS = ("context", "length", "sequence_length")


def _migrate_value(value: Any, kept_rules: set[str]) -> Any:
    """Return a stored value with present names, and add the rules that its states have kept."""
    if not isinstance(value, list) or value[0] == "array":
        return value
    kind, content = value
    if kind == "dict":
        return [kind, {key: _migrate_value(item, kept_rules) for key, item in content.items()}]
    kind = translate_tuple_name(kind)
    parts = [_migrate_value(item, kept_rules) for item in content]
    if kind == "fedlocal:RunState" and len(parts) > _CLOCK_FIELD:
        if not parts.pop(_CLOCK_FIELD):
            kept_rules.add("clock")
        parts[_CLOCK_FIELD:] = [
            _migrate_extensions(one, kept_rules) for one in parts[_CLOCK_FIELD:]
        ]
    return [kind, parts]


def _migrate_extensions(extensions: Any, kept_rules: set[str]) -> Any:
    kind, states = extensions
    if kind != "dict":
        return extensions
    if any(key.startswith(_KEPT_FAULT_PREFIX) for key in states):
        kept_rules.add("own_code")
    return [kind, {translate_extension_name(key): state for key, state in states.items()}]


def _migrate_checkpoint(stored: dict[str, Any]) -> dict[str, Any]:
    kept_rules = set[str]()
    checkpoint = _migrate_value(stored["checkpoint"], kept_rules)
    _, ((_, identity), _) = checkpoint
    # The version is the last of four fields, and 0.1 has none.
    version = infer_writer_version(identity[3] if identity[3:] else "0.1.0", stored["format"])
    identity[3:] = [version]
    rules = {*list_later_corrections(parse_release(version)), *kept_rules}
    return stored | {"checkpoint": checkpoint, "superseded_rules": sorted(rules)}


def _move_history(checkpoint: dict[str, Any]) -> dict[str, Any]:
    """Give format 1, which shares its missing number with format 2, a history and records."""
    import torch

    if "history" in checkpoint:
        return checkpoint
    _, (identity, (kind, (state, (_, rows), (_, records), *rest))) = checkpoint["checkpoint"]
    fields = [values for _, values in records]
    columns = {
        "round_index": torch.tensor([one[0] for one in fields]),
        "members": torch.tensor([len(one[1][1]) for one in fields]),
        "overlapped": torch.tensor([one[5] for one in fields]),
        "lasts": torch.tensor([one[6][1] for one in fields], dtype=torch.float64),
    }
    for place, key in enumerate(("clients", "steps", "uplink_bytes", "downlink_bytes"), start=1):
        columns[key] = torch.cat([one[place][1] for one in fields])
        columns[f"new_{key}"] = torch.ones(len(fields), dtype=torch.bool)
    progress = [kind, [state, ["list", []], ["list", []], *rest]]
    return checkpoint | {
        "checkpoint": ["tuple", [identity, progress]],
        "history": json.dumps([row for _, row in rows]),
        "records": columns,
    }


def _form_journal_entry(checkpoint: dict[str, Any]) -> dict[str, Any]:
    """Up to format 7, the state's file held all rounds itself."""
    records = {key: column.tolist() for key, column in checkpoint["records"].items()}
    entry = {"history": json.loads(checkpoint["history"]), "records": records}
    return checkpoint | {"entries": [entry]}


def migrate_data_digest(
    stored: str,
    version: str,
    present: str,
    is_lazy_method: bool,
    digest_all_windows: Callable[[], str],
) -> str:
    """Return a checkpoint's digest of the data in today's scheme; "" if there is no such digest.

    Args:
        stored: The digest in the checkpoint.
        version: The version that wrote it.
        present: The digest of the data that the run has now.
        is_lazy_method: Whether a `Method` reads a `Dataset`. 0.6 digested only its first example.
        digest_all_windows: Digests those data as up to 0.4, which read all windows of token files.
    """
    release = parse_release(version)
    if stored == present or release >= (0, 7):
        return stored
    if is_lazy_method:
        return ""
    return present if release < (0, 5) and stored == digest_all_windows() else stored


def get_state(checkpoint: Content) -> list[Any]:
    """Return the kind and the fields of the run's state."""
    _, (_, (_, progress)) = checkpoint["checkpoint"]
    return progress[0]


def has_flat_weights(checkpoint: Content) -> bool:
    """Return whether the checkpoint is that of a strategy, and not of a `Method`."""
    return get_state(checkpoint)[0] != "fedlocal:MethodState"


def read_method_weights(checkpoint: Content) -> dict[str, Tensor]:
    """Return the tensors of a `Method`'s `server.model` by name, without the constants."""
    _, (_, (_, (structure, (_, tensors))), *_) = get_state(checkpoint)
    objects = parse_method_state(structure)["objects"]
    values = dict(objects[0][1]) if objects and objects[0] and objects[0][0] == "dict" else {}
    entries = values["tensors"][1] if "tensors" in values else ()
    return {name: tensors[index] for name, (kind, index) in entries if kind != "constant"}


def compute_flat_weights(checkpoint: Content, config: Content) -> Tensor | None:
    """Return the shared parameters [P] of a strategy's global model; None if the file has none.

    If a strategy derives its evaluated model with settings that no state holds, as FedACG does,
    this is the model that the server sends.

    Args:
        checkpoint: The upgraded checkpoint.
        config: The configuration of its run; {} for a call of `simulate`.
    """
    _, (_, _, (_, server), (clients_kind, clients), *_) = get_state(checkpoint)
    strategy = config.get("strategy") or {}
    anchor, mixing = _expand_rows(server[0]), server[3]
    kind, fields = mixing if isinstance(mixing, list) else ("", [])
    if strategy.get("_target_") == "strategies.fedproto":
        return None
    if clients_kind != "clients":
        # Remote clients hold these models, and the server only their changes.
        if kind == "fedlocal:PublicCopies" or strategy.get("on_clients"):
            return None
    elif (memory_kind := _get_memory_kind(clients[0])) in _ADDED_MEMORIES:
        is_added = kind != "strategies.beer:TrackingState"
        return _average_memories(*clients) + anchor.mean(0) * is_added
    elif memory_kind == "fedlocal:PartialClientState":
        # SPARTA's server has outdated values. A call of `simulate` may have been SPARTA.
        if not strategy or strategy.get("_target_") == "strategies.sparta":
            return _average_memories(*clients)
    match kind:
        case "strategies.easgd:ElasticState":
            return fields[1]
        case "strategies.halos:HierarchyState":
            return fields[2]
        case "strategies.hierarchical_fedavg:RegionsState" if len(fields[1]) > 1:
            return fields[4]
        case "strategies.fedexp:PreviousGlobalModel":
            return (fields[0] + anchor[0]) / 2
        case "strategies.ifca:ClusterChoices":
            return anchor[fields[0][fields[0] >= 0].bincount(minlength=1).argmax()]
        case "fedlocal:AuxiliaryModels":
            return (anchor.sum(0) + fields[0].sum(0)) / (len(anchor) + len(fields[0]))
        case _:
            return anchor.mean(0)


def _expand_rows(anchor: Any) -> Tensor:
    if not isinstance(anchor, list):
        return anchor
    _, (distinct, index) = anchor
    return distinct[index]


def _get_memory_kind(client_state: Any) -> str:
    """Return the class of the aggregation rule's part of a client's state; "" for a tensor."""
    memory = client_state[1][3]
    return memory[0] if isinstance(memory, list) else ""


def _average_memories(fresh: Any, blocks: Any, block: Any, row: Any) -> Tensor:
    """Return the mean over a table's clients of the first field of the aggregation rule's state."""
    _, (initial, *_) = fresh[1][3]
    (_, block_numbers), (_, rows) = block, row
    total = initial * (block_numbers < 0).sum()
    for number, (_, ((_, states), *_)) in enumerate(blocks[1]):
        _, (models, *_) = states[3]
        total = total + models[rows[block_numbers == number]].sum(0)
    return total / len(rows)


def get_flat_buffers(checkpoint: Content) -> Tensor | None:
    """Return the buffers [B] that a strategy's server has averaged; None if there are none."""
    _, (_, _, (_, server), *_) = get_state(checkpoint)
    return server[6] if server[6:] and not isinstance(server[6], list) else None


def find_buffer_names(
    total: int, sizes: Mapping[str, int], statistics: Sequence[str]
) -> tuple[str, ...] | None:
    """Return the names of the buffers that a vector holds; None if its size does not tell.

    Args:
        total: The size of the vector.
        sizes: The size of each of the model's buffers, in their order.
        statistics: The names of the running statistics among them.

    >>> find_buffer_names(5, {"mask": 9, "mean": 4, "count": 1}, statistics=())
    ('mean', 'count')
    """

    def fits(names: Sequence[str]) -> bool:
        return sum(sizes[name] for name in names) == total

    for names in ((*statistics,), (*sizes,)):
        if fits(names):
            return names
    counts = range(len(sizes) if len(sizes) <= _MAX_SEARCHED_BUFFERS else 0)
    matches = [names for count in counts for names in combinations(sizes, count) if fits(names)]
    return matches[0] if len(matches) == 1 else None


def infer_model_sizes(
    folder: Path,
    dataset: Content,
    vocabulary: Any,
    takes_tokens: bool,
    count_surplus: Callable[[Sizes], int],
) -> Sizes:
    """Return the sizes of a run's data, by solving for the number of its features or tokens.

    Args:
        folder: The run folder.
        dataset: The run's settings of its dataset.
        vocabulary: The folder's `Vocabulary`, which may be empty.
        takes_tokens: Whether the model reads tokens.
        count_surplus: By how many parameters a model of some sizes exceeds the checkpoint's.
    """
    import numpy as np

    if not (num_classes := len(vocabulary.classes)):
        with np.load(folder / PARTITION) as partition:
            num_classes = partition["label_histogram"].shape[1]
    length = next((dataset[key] for key in _LENGTH_KEYS if key in dataset), 1)
    predicts_tokens = dataset["_target_"].rpartition(".")[2] in _LANGUAGE_LOADERS

    def complete(unknown: int) -> Sizes:
        if not takes_tokens:
            return (unknown,), num_classes, None
        return (length,), unknown if predicts_tokens else num_classes, unknown

    if takes_tokens and vocabulary.words:
        # Tokens 0 and 1 are padding and unknown words.
        return complete(len(vocabulary.words) + 2)
    # The number of parameters is linear in the unknown.
    first, second = (count_surplus(complete(unknown)) for unknown in (2, 3))
    return complete(2 if first == second else max(1, 2 - first // (second - first)))


STEPS = (
    ("checkpoint", 8, _migrate_checkpoint),
    ("checkpoint", 8, _move_history),
    ("checkpoint", 8, _form_journal_entry),
    # `compute_flat_weights` and `read_method_weights` find them when they are asked for.
    ("checkpoint", 8, lambda checkpoint: checkpoint | {"weights": None}),
)
