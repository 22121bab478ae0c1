"""Which files a result writes to its run folder; `result_files.py` has their formats."""

import shutil
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torch import Tensor

from fedlocal.rounds.client_table import ClientTable
from fedlocal.rounds.ledger import save_ledger
from fedlocal.rounds.results.pretrained import ADAPTER, has_stored_base
from fedlocal.rounds.results.result_files import (
    OPTIONAL,
    as_csv,
    check_python_folder,
    finite,
    save_tensors,
    write_summary,
)
from fedlocal.rounds.results.row_files import save_rows
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.atomic import write_atomically
from fedlocal.vectors.running_sums import consecutive_blocks

if TYPE_CHECKING:
    from fedlocal.rounds.results.result import Result


def save_run_folder(result: "Result", folder: Path, settings: Mapping[str, Any]) -> None:
    """Write all files of a run from Python, in place of an earlier result; see `Result.save`."""
    check_python_folder(folder)
    folder.mkdir(parents=True, exist_ok=True)
    for name in OPTIONAL:
        (folder / name).unlink(missing_ok=True)
    if has_stored_base(result.model):
        shutil.rmtree(folder / f"{ADAPTER}.best", ignore_errors=True)
    result.save_files(folder)
    write_atomically(folder / "metrics.csv", as_csv(result.history))
    overrides = [f"{key}={value}" for key, value in settings.items()]
    about = {
        "name": ",".join(overrides) or folder.name,
        "overrides": overrides,
        "config": settings,
        "clock_decided": "it was saved from Python, without the settings of its clock",
    }
    write_summary(folder, finite(result.summary()) | about)


def save_models(
    result: "Result", personal: Callable[[IntArray], dict[str, Tensor]], folder: Path, kind: str
) -> None:
    """Write the shared model or its adapters, and the clients' personal tensors.

    Args:
        result: The result after the last or the best round.
        personal: Returns the personal tensors of some clients by name, each [S, ...].
        folder: The run folder.
        kind: Suffix of the names: "" or ".best".
    """
    if has_stored_base(result.model):
        result.save_pretrained(folder / f"{ADAPTER}{kind}")
        (folder / f"model{kind}.safetensors").unlink(missing_ok=True)
    else:
        save_tensors(result.model.state_dict(), folder / f"model{kind}.safetensors")
    # What clients have of their own on other machines stays there.
    if result.own_models and isinstance(result.clients, ClientTable):
        count, path = len(result.clients), folder / f"personal{kind}.safetensors"
        save_rows(map(personal, consecutive_blocks(count, len(result.params))), count, path)


def save_tables(result: "Result", folder: Path) -> None:
    """Write `ledger.npz`, and `clients.csv` where clients were evaluated."""
    write_atomically(folder / "ledger.npz", partial(save_ledger, result.ledger))
    if result.client_scores:
        write_atomically(folder / "clients.csv", as_csv(result.client_scores))
