"""The record of a run, and its file. Reports import this module, so it needs no torch."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path

from fedlocal.migrations import FORMAT, upgrade
from fedlocal.utils.atomic import write_atomically
from fedlocal.utils.checksums import digest_json
from fedlocal.utils.reading import wrap_parse_errors
from fedlocal.utils.run_layout import RECORD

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
