"""The files of a run's folder besides its models: its tables, summary and client names."""

import csv
import json
import re
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from io import StringIO
from math import isfinite
from pathlib import Path
from typing import Any

from torch import nn

from fedlocal.migrations import FORMAT, read_stored
from fedlocal.migrations.results import verify_summary
from fedlocal.rounds.ledger import Ledger, save_ledger
from fedlocal.rounds.metrics import EPSILON, Row
from fedlocal.runs.results.pretrained import has_reloadable_base_model
from fedlocal.utils.files.checksums import verify_checksum, write_checksums
from fedlocal.utils.files.reading import FileRefused, wrap_parse_errors
from fedlocal.utils.files.run_layout import (
    ADAPTER,
    CHECKPOINT,
    CHECKSUMS,
    CLIENT_MODELS,
    CLIENT_NAMES,
    CLIENT_SCORES,
    LEDGER,
    METRICS_CSV,
    MODEL,
    ORIGIN,
    PERSONAL,
    RECORD,
    SUMMARY,
    insert_before_extension,
)
from fedlocal.utils.files.selection import BEST
from fedlocal.utils.files.writing import delete_file, delete_folder, write_atomically
from fedlocal.utils.text import escape_csv_cell

# Files that some results have and others lack.
OPTIONAL_FILES = (
    RECORD,
    CLIENT_SCORES,
    insert_before_extension(MODEL, BEST),
    PERSONAL,
    insert_before_extension(PERSONAL, BEST),
)


def prepare_result_folder(folder: Path, model: nn.Module) -> None:
    """Prepare a folder for `Result.save`: create it, and delete leftovers of an earlier result.

    Leftovers are files that the new result might not overwrite, such as best-round and per-client
    models. `model` is the model to be saved, and only affects which old adapters are deleted.

    Raises:
        ValueError: The folder holds a run of the `fedlocal` command, or other files of its names.
    """
    refuse_cli_run_folder(folder)
    if not any((folder / name).exists() for name in (LEDGER, CHECKPOINT)):
        refuse_other_files(folder, (METRICS_CSV, CLIENT_SCORES, RECORD, SUMMARY), LEDGER)
    folder.mkdir(parents=True, exist_ok=True)
    # Next to a whole model, an adapter is the user's own export.
    had_model = (folder / MODEL).exists() or (folder / CLIENT_MODELS).exists()
    had_adapter_only = (folder / SUMMARY).exists() and not had_model
    for name in OPTIONAL_FILES:
        delete_file(folder / name)
    for suffix in ("", BEST):
        delete_folder(folder / insert_before_extension(CLIENT_MODELS, suffix))
        if had_adapter_only:
            delete_folder(folder / f"{ADAPTER}{suffix}")
    if has_reloadable_base_model(model):
        delete_folder(folder / f"{ADAPTER}{BEST}")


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


def save_ledger_and_client_scores(
    ledger: Ledger, client_scores: Sequence[Row], folder: Path
) -> None:
    """Write per-round bytes and steps to `ledger.npz`, and any client scores to `clients.csv`."""
    write_atomically(folder / LEDGER, partial(save_ledger, ledger))
    if client_scores:
        write_atomically(folder / CLIENT_SCORES, format_csv(client_scores))
    else:
        # The scores of an earlier end belong to another model.
        delete_file(folder / CLIENT_SCORES)


def save_metrics_and_summary(
    history: Sequence[Row], summary: dict[str, Any], run_labels: Mapping[str, Any], folder: Path
) -> None:
    """Write `metrics.csv` for `Result.save`, and then the summary file that marks a finished run.

    The summary stores the user's `run_labels` as its name and config.
    """
    write_atomically(folder / METRICS_CSV, format_csv(history))
    overrides = [f"{key}={value}" for key, value in run_labels.items()]
    metadata = {
        "name": ",".join(overrides) or folder.name,
        "overrides": overrides,
        "config": run_labels,
        "clock_decided": "it was saved from Python, without the settings of its clock",
    }
    write_checksums_and_summary(folder, sanitize_and_flag_divergence(summary) | metadata)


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
