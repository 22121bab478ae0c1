"""Formats of the files of a run: tensors, tables and the summary."""

import csv
import json
import re
from collections.abc import Iterable, Mapping, Sequence
from io import StringIO
from math import isfinite
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file
from torch import Tensor

from fedlocal.migrations import FORMAT, read_stored
from fedlocal.migrations.results import verify_summary
from fedlocal.rounds.metrics import EPSILON, Row
from fedlocal.runs.results.model_privacy import Guarantee, write_dp_guarantee
from fedlocal.utils.files.checksums import verify_checksum, write_checksums
from fedlocal.utils.files.reading import FileRefused, wrap_parse_errors
from fedlocal.utils.files.run_layout import (
    CHECKSUMS,
    CLIENT_NAMES,
    CLIENT_SCORES,
    MODEL,
    ORIGIN,
    PERSONAL,
    RECORD,
    SUMMARY,
    insert_before_extension,
)
from fedlocal.utils.files.writing import delete_file, write_atomically
from fedlocal.utils.run_warnings import get_logger
from fedlocal.utils.text import escape_csv_cell

log = get_logger(__name__)

# Files that some results have and others lack.
OPTIONAL_FILES = (
    RECORD,
    CLIENT_SCORES,
    insert_before_extension(MODEL, ".best"),
    PERSONAL,
    insert_before_extension(PERSONAL, ".best"),
)


def refuse_cli_run_folder(folder: Path) -> None:
    """Raise ValueError if a folder holds a CLI run, which the Python API must not overwrite."""
    if (folder / ORIGIN).exists():
        raise ValueError(f"{folder} holds a run of the command fedlocal; give another folder")


def refuse_other_files(folder: Path, names: Iterable[str], marker: str) -> None:
    """Raise FileRefused if a folder has such files of a run. It lacks a run's file `marker`."""
    if others := [name for name in names if (folder / name).exists()]:
        raise FileRefused(
            f"the run would replace {', '.join(others)} in {folder}, and without {folder / marker}"
            " these are not the files of a run; give another folder"
        )


def sanitize_and_flag_divergence(summary: dict[str, Any]) -> dict[str, Any]:
    """Return a run's summary with None in place of NaN and infinity, and with a flag `diverged`.

    The flag is True if a value was replaced or the run was stopped for divergence. An infinite
    privacy epsilon is valid, and is kept.
    """
    non_finite = [
        key
        for key, value in summary.items()
        if isinstance(value, float) and not isfinite(value) and key != EPSILON
    ]
    diverged = bool(non_finite) or summary["divergence"] != ""
    return summary | dict.fromkeys(non_finite) | {"diverged": diverged}


def write_checksums_and_summary(folder: Path, summary: Mapping[str, Any]) -> None:
    """Write the checksums of a run's files, then the summary file that marks the run finished."""
    text = _format_summary(summary)
    write_checksums(folder, {SUMMARY: text.encode()})
    write_atomically(folder / SUMMARY, text)


def replace_summary(folder: Path, summary: Mapping[str, Any]) -> None:
    """Overwrite a finished run's summary file and update the checksums, in a crash-safe order."""
    # Reports accept a folder without checksums, but not one with outdated checksums.
    delete_file(folder / CHECKSUMS)
    write_atomically(folder / SUMMARY, _format_summary(summary))
    write_checksums(folder, {})


def _format_summary(summary: Mapping[str, Any]) -> str:
    """Return a run's summary as indented JSON."""
    # JSON has no literal for infinity, but parsers read 1e999 as infinity.
    return re.sub(r"\bInfinity(?=,?$)", "1e999", json.dumps(summary, indent=2), flags=re.M) + "\n"


def read_divergence_reason(folder: Path) -> str:
    """Read from a run's summary file why it was stopped for divergence.

    Returns "" if the run did not diverge, or has no summary yet.

    Raises:
        ValueError: The summary is damaged.
    """
    path = folder / SUMMARY
    if not path.exists():
        return ""
    verify_summary(path)
    with wrap_parse_errors(path, "the summary of a run"):
        return read_stored("summary", path).get("divergence", "")


def find_latest_metric_value(history: Sequence[Row], key: str) -> Any:
    """Return the latest value of the metric `key` that is not None; None if there is none."""
    return next((row[key] for row in reversed(history) if row[key] is not None), None)


def get_final_value_if_finite(history: Sequence[Row], key: str) -> float | None:
    """Return a metric's latest value for a hyperparameter search; None if missing or non-finite.

    Optuna stops at a trial with NaN, but continues after a trial without a value.
    """
    value = find_latest_metric_value(history, key)
    return value if value is not None and isfinite(value) else None


def format_csv(rows: Sequence[Mapping[str, Any]]) -> str:
    """Return rows as CSV with a header; a cell is empty where a value is None."""
    text = StringIO(newline="")
    writer = csv.DictWriter(text, fieldnames=list(rows[0]))
    writer.writeheader()
    for row in rows:
        writer.writerow(
            {k: escape_csv_cell(v) if isinstance(v, str) else v for k, v in row.items()}
        )
    return text.getvalue()


def save_tensors(
    tensors: Mapping[str, Tensor], path: Path, guarantee: Guarantee | None = None
) -> None:
    """Write named tensors to a safetensors file atomically.

    Tied tensors are stored under each name, and complex128 as complex64. The epsilon and delta of a
    privacy `guarantee` go into the file's metadata.
    """

    def write(draft: Path) -> None:
        save_file(prepare_for_safetensors(tensors, path), draft)
        write_dp_guarantee(draft, guarantee)

    write_atomically(path, write)


def prepare_for_safetensors(tensors: Mapping[str, Tensor], path: Path) -> dict[str, Tensor]:
    """Return the tensors as safetensors accepts them: without shared memory or complex128.

    `path` only names the file in a warning.
    """
    prepared = dict[str, Tensor]()
    seen_pointers = set[int]()
    for name, tensor in tensors.items():
        values = tensor.detach()
        if values.dtype == torch.complex128:
            # safetensors has no complex128.
            values = values.to(torch.complex64)
            if not torch.equal(values.to(tensor), tensor):
                log.warning("%s: %s is complex128 and is saved as complex64", path.name, name)
        # safetensors refuses two names for the same memory.
        prepared[name] = (
            values.clone() if values.data_ptr() in seen_pointers else values.contiguous()
        )
        seen_pointers.add(values.data_ptr())
    return prepared


def write_client_names(folder: Path, names: Sequence[str] | None) -> None:
    """Write the clients' names to a JSON file in the run folder; delete the file for None."""
    path = folder / CLIENT_NAMES
    if names is None:
        delete_file(path)
    else:
        write_atomically(path, json.dumps({"format": FORMAT, "names": [*names]}) + "\n")


def read_client_names(folder: Path, expected_count: int) -> list[str] | None:
    """Read the `expected_count` client names from a run folder; None if none are stored.

    Raises:
        FileRefused: The file is damaged, or a later version has written it.
    """
    path = folder / CLIENT_NAMES
    if not path.exists():
        return None
    verify_checksum(path)
    with wrap_parse_errors(path, "the names of a run's clients"):
        names = read_stored("client_names", path)["names"]
        if not isinstance(names, list) or [*map(type, names)] != [str] * expected_count:
            raise ValueError(f"it does not list {expected_count} names")
        return names
