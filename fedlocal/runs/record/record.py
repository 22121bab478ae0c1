"""The record of a run, its file, and the comparison that decides whether the run may continue."""

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from hashlib import sha256
from pathlib import Path

from fedlocal.migrations import FORMAT, upgrade
from fedlocal.utils.files.checksums import digest_json
from fedlocal.utils.files.reading import wrap_parse_errors
from fedlocal.utils.files.run_layout import RECORD
from fedlocal.utils.files.writing import write_atomically
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Key of a layer's class among its settings.
CLASS_KEY = "class"
# Key of the initial tensors' digest among the run's settings.
INITIAL_MODEL = "initial model"
# Key of the digest of that model's shapes and constants; read only if the initial models differ.
MODEL_CONSTANTS = "model constants"
# Prefix of the text of a setting that is an array.
ARRAY_PREFIX = "array"
# Prefix of an entry of the code that holds a variable.
VARIABLE_PREFIX = "the value of"
# Prefix of one that holds an attribute of a layer, which may be a cache.
ATTRIBUTE_PREFIX = "the attribute"
_CHECKSUM = "checksum"

# The stored and the present digest or version, by the name of a file, definition or library.
Edits = dict[str, tuple[str, str]]
STALE_ADVICE = (
    "checkpoint.rerun_stale=true computes it again, and checkpoint.strict=false declares the change"
    " harmless"
)
# Number of differences that a message lists.
_MAX_DIFFERENCES = 8
_NO_LAYER = {CLASS_KEY: "none"}


@dataclass(frozen=True)
class RunRecord:
    """A description of a run's settings, data, model and code, for detecting differences.

    It is compared when a run is resumed or reused, and between the runs of a report.

    Attributes:
        version: The version of fedlocal, with the digest of its code.
        is_private: Whether the run has a privacy guarantee.
        settings: The text of each setting, by its dotted key.
        data: The digest of the examples and their partition; "" if `simulate` had no run folder.
        layers: The class and settings of each layer, by its path.
        libraries: The versions of the libraries that define the layers.
        code: A digest of each of the user's files, and of each definition in a script.
        edits: The first affected round of each item that had changed when the run was resumed.
        accepted: The name and both digests of each edit that was declared harmless.
        built_ins: The digest of each file of `strategies/` and `partitions/` that a job may use.
        uncommitted: Those of these files that had uncommitted changes in a clone of fedlocal.
        superseded_rules: Names of the rules of `migrations.rules` that the run may have kept.
        evaluation_interval: The rounds between two evaluations, which a resumed call keeps.
    """

    version: str
    is_private: bool
    settings: dict[str, str]
    data: str
    layers: dict[str, dict[str, str]]
    libraries: dict[str, str]
    code: dict[str, str]
    edits: dict[str, int] = field(default_factory=dict)
    accepted: list[list[str]] = field(default_factory=list)
    built_ins: dict[str, str] = field(default_factory=dict)
    uncommitted: list[str] = field(default_factory=list)
    superseded_rules: Sequence[str] = ()
    evaluation_interval: int = 1


def save_record(folder: Path, record: RunRecord) -> None:
    """Write a run's record to a folder as JSON."""
    content = {"format": FORMAT} | vars(record)
    text = json.dumps(content | {_CHECKSUM: digest_json(content)[:16]}, indent=1)
    write_atomically(folder / RECORD, text + "\n")


def load_record(folder: Path) -> RunRecord | None:
    """Read the run record in a folder; None if there is none.

    Raises:
        FileRefused: The file is damaged, or a later version has written it.
    """
    path = folder / RECORD
    if not path.is_file():
        return None
    with wrap_parse_errors(
        path, "the record of a run", "restore it, or remove it to skip its comparison"
    ):
        stored = json.loads(path.read_bytes())
        checksum = stored.pop(_CHECKSUM)
        content = upgrade("record", stored, path)
        if checksum != digest_json(stored)[:16]:
            raise ValueError("its checksum is wrong")
        return RunRecord(**content)


def digest_text(text: str) -> str:
    """Return the first 16 hexadecimal digits of a text's SHA-256 digest."""
    return sha256(text.encode(errors="backslashreplace")).hexdigest()[:16]


def compare_settings(stored: RunRecord, current: RunRecord) -> dict[str, str]:
    """Return a text "old -> new" for each setting that differs between two runs, by key.

    Settings that only one record has are ignored, since fedlocal versions differ in their keys.
    """
    changes = compare_common_keys(stored.settings, current.settings)
    return {key: " -> ".join(pair) for key, pair in changes.items() if key != MODEL_CONSTANTS}


def compare_layers(stored: RunRecord, current: RunRecord) -> dict[str, str]:
    """Return a text "old -> new" for each model layer or layer setting that differs, by path.

    A layer attribute that only one record has is ignored: it is a cache, or it comes from a code
    edit, which `compare_code` reports.
    """
    changes = dict[str, str]()
    for path in stored.layers | current.layers:
        old = stored.layers.get(path, _NO_LAYER)
        new = current.layers.get(path, _NO_LAYER)
        for key, pair in compare_common_keys(old, new).items():
            changes[path if key == CLASS_KEY else f"{path}.{key}"] = " -> ".join(pair)
    return changes


def compare_code(stored: RunRecord, current: RunRecord) -> Edits:
    """Return the user's files, definitions and values that differ between two runs.

    A file that only one of them has was imported by an edited one, or named by a changed setting.
    Another version of fedlocal may record other values.
    """
    names = [name for name in stored.code | current.code if not name.endswith(".py")]
    absent = dict.fromkeys(names if stored.version == current.version else (), "none")
    return compare_common_keys(absent | stored.code, absent | current.code)


def compare_common_keys(stored: Mapping[str, str], current: Mapping[str, str]) -> Edits:
    """Return both values of each key that two mappings have with different values."""
    return {key: (old, current[key]) for key, old in stored.items() if current.get(key, old) != old}


def drop_accepted_edits(edits: Edits, record: RunRecord | None) -> Edits:
    """Return the edits that the user has not declared harmless for a run."""
    accepted = [(name, {*pair}) for name, *pair in record.accepted] if record else []
    return {name: pair for name, pair in edits.items() if (name, {*pair}) not in accepted}


def accept_edits(record: RunRecord, edits: Edits) -> RunRecord:
    """Return a record that holds these edits as harmless."""
    added = [[name, *pair] for name, pair in drop_accepted_edits(edits, record).items()]
    return replace(record, accepted=[*record.accepted, *added])


def format_changes(changes: Mapping[str, str]) -> str:
    """Format changes as one line of "key: change" items; a long list is truncated."""
    return join_differences([f"{key}: {change}" for key, change in changes.items()])


def join_differences(lines: Collection[str]) -> str:
    """Join differences with semicolons; a long list is truncated with "and N more"."""
    more = [f"and {len(lines) - _MAX_DIFFERENCES} more"] if len(lines) > _MAX_DIFFERENCES else []
    return "; ".join([*lines][:_MAX_DIFFERENCES] + more)


def explain_resume_refusal(
    stored: RunRecord, current: RunRecord, has_rounds_left: bool, strict: bool, advice: str
) -> str:
    """Return why changed layers or user code forbid using a stored run; "" if they do not.

    If it `has_rounds_left`, a private run allows no code change at all. Unless `strict`, other code
    and other attributes of the same layers are accepted; `advice` tells the user how to choose
    that.
    """
    layers = compare_layers(stored, current)
    is_private = stored.is_private or current.is_private
    old, new = ({path: one[CLASS_KEY] for path, one in x.layers.items()} for x in (stored, current))
    can_accept = not is_private and old == new
    # An upgrade of a library may restructure the layers of the same model.
    is_comparable = not compare_common_keys(stored.libraries, current.libraries)
    if layers and is_comparable and (strict or not can_accept):
        data = ", and the data differ" if stored.data != current.data else ""
        alternative = f"; {advice}" if can_accept and not data else ""
        return (
            f"holds another run, with other layers: {format_changes(layers)}{data}; use the same"
            f" model as before, or another folder{alternative}"
        )
    code = compare_code(stored, current)
    # Without an edit, the values of one command differ only by the rounding of two processors.
    settings = compare_settings(stored, current) if stored.version == current.version else {}
    if settings and (edited := compare_common_keys(stored.code, current.code)):
        return (
            f"holds another run: {format_changes(settings)}, after a change of"
            f" {join_differences(edited)}; undo that change, or use another folder"
        )
    if has_rounds_left and stored.is_private and (code or layers):
        return (
            f"holds a private run of other code: {join_differences([*code, *layers])}. Repeating a"
            " round with the same noise would reveal the clients' data; undo the change, or run"
            " again in another folder"
        )
    edits = [
        one for one in drop_accepted_edits(code, stored) if not one.startswith(ATTRIBUTE_PREFIX)
    ]
    if edits and strict and not settings:
        return f"holds a run of other code: {join_differences(edits)}; {advice}"
    return ""


def record_resume_changes(
    folder: Path, stored: RunRecord, current: RunRecord, completed_rounds: int
) -> RunRecord:
    """Record and warn of the changes in code, layers or settings with which a run resumes.

    Returns:
        A copy of `current` whose `edits` map each changed item to the first round that it affects.
    """
    code = compare_code(stored, current)
    changes = [*code, *compare_layers(stored, current)]
    if stored.version != current.version:
        changes += compare_settings(stored, current)
    if changes:
        log.warning(
            "%s is resumed with changes from round %d on: %s; if they affect the results, run"
            " again in a new folder",
            folder,
            completed_rounds + 1,
            join_differences(changes),
        )
    edits = dict.fromkeys(changes, completed_rounds + 1) | stored.edits
    return accept_edits(replace(current, edits=edits, accepted=stored.accepted), code)


def record_reuse_changes(folder: Path, stored: RunRecord, current: RunRecord) -> RunRecord:
    """Warn of the changes despite which a finished run is reused, and return its new record."""
    code = drop_accepted_edits(compare_code(stored, current), stored)
    changes = [*code, *compare_layers(stored, current), *compare_settings(stored, current)]
    if stored.data != current.data:
        changes.append("the data or their partition")
    if changes:
        log.warning(
            "%s is finished and keeps its results despite changes: %s; if they affect the results,"
            " run again in a new folder",
            folder,
            join_differences(changes),
        )
    return accept_edits(stored, code)
