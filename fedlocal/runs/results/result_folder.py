"""Write a result to a run folder; `result_files.py` has the file formats."""

from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from torch import nn

from fedlocal.rounds.ledger import Ledger, save_ledger
from fedlocal.rounds.metrics import Row
from fedlocal.runs.results.pretrained import has_reloadable_base_model
from fedlocal.runs.results.result_files import (
    OPTIONAL_FILES,
    format_csv,
    refuse_cli_run_folder,
    refuse_other_files,
    sanitize_and_flag_divergence,
    write_checksums_and_summary,
)
from fedlocal.utils.files.run_layout import (
    ADAPTER,
    CHECKPOINT,
    CLIENT_MODELS,
    CLIENT_SCORES,
    LEDGER,
    METRICS_CSV,
    MODEL,
    RECORD,
    SUMMARY,
    insert_before_extension,
)
from fedlocal.utils.files.writing import delete_file, delete_folder, write_atomically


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
    for suffix in ("", ".best"):
        delete_folder(folder / insert_before_extension(CLIENT_MODELS, suffix))
        if had_adapter_only:
            delete_folder(folder / f"{ADAPTER}{suffix}")
    if has_reloadable_base_model(model):
        delete_folder(folder / f"{ADAPTER}.best")


def save_ledger_and_client_scores(
    ledger: Ledger, client_scores: Sequence[Row], folder: Path
) -> None:
    """Write per-round bytes and steps to `ledger.npz`, and any client scores to `clients.csv`."""
    write_atomically(folder / LEDGER, partial(save_ledger, ledger))
    if client_scores:
        write_atomically(folder / CLIENT_SCORES, format_csv(client_scores))


def save_metrics_and_summary(
    history: Sequence[Row], summary: dict[str, Any], run_labels: Mapping[str, Any], folder: Path
) -> None:
    """Write `metrics.csv` for `Result.save`, and then the summary file that marks a finished run.

    `run_labels` holds the user's labels for the run, which the summary stores as its name and
    config.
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
