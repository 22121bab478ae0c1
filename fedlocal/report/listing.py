"""The command `fedlocal-runs [DIR...]`, which lists runs, the newest first."""

import argparse
import csv
import os
import sys
from datetime import datetime
from pathlib import Path
from shutil import get_terminal_size
from typing import Any, NamedTuple

import yaml

from fedlocal.migrations import read_stored, upgrade
from fedlocal.utils.files.folder_lock import is_folder_locked
from fedlocal.utils.files.reading import read_text, require_regular_file
from fedlocal.utils.files.run_layout import (
    ERROR,
    HYDRA_RECORDS,
    METRICS_CSV,
    ORIGIN,
    STALE,
    SUMMARY,
)
from fedlocal.utils.files.selection import read_selected_round
from fedlocal.utils.flat_config import read_effective_setting_changes, to_effective_overrides
from fedlocal.utils.outputs import ignore_stdio_errors
from fedlocal.utils.text import escape_control_characters, format_count

# Where runs and sweeps go by default.
DEFAULT_FOLDERS = ("outputs", "multirun")
# The first metric that a run has is its result.
RESULT_FORMATS = {
    "client_accuracy_mean": "client acc {:.4f}",
    "test_accuracy": "acc {:.4f}",
    "test_r2": "R2 {:.4f}",
    "test_loss": "test loss {:.4g}",
    "train_loss": "loss {:.4g}",
    "local_loss": "local loss {:.4g}",
}
# Width of a piped table, and minimum width of the settings column, in characters.
PIPED_WIDTH = 200
MIN_SETTINGS_WIDTH = 20


class RunEntry(NamedTuple):
    """One run's row in the output of `fedlocal-runs`.

    Attributes:
        start_time: Start time, in seconds since the epoch.
        name: The run's `name` setting, or "".
        result: The run's main metric in its selected or last round, formatted.
        state: "finished", "diverged", "running", "failed", "interrupted" or "damaged".
        rounds: Number of completed rounds, formatted.
        folder: Path of the run's folder.
        settings: Command-line overrides.
    """

    start_time: float
    name: str
    result: str
    state: str
    rounds: str
    folder: str
    settings: str


def main(arguments: list[str] | None = None) -> None:
    """Run `fedlocal-runs`: print a line per run, newest first; exit with status 2 if none."""
    ignore_stdio_errors(BrokenPipeError)
    parser = argparse.ArgumentParser(
        prog="fedlocal-runs",
        description="List the runs in or below the given folders, newest first, with their"
        " start time, name, result, state, rounds, folder and command-line overrides."
        " Resume an interrupted run with fedlocal resume=FOLDER.",
    )
    parser.add_argument(
        "folders", nargs="*", type=Path, metavar="DIR", help="(outputs and multirun)"
    )
    folders = parser.parse_args(arguments).folders or [Path(name) for name in DEFAULT_FOLDERS]
    found = list[Path]()
    for folder in folders:
        for path, subfolders, files in os.walk(folder):
            if SUMMARY in files or ORIGIN in files or HYDRA_RECORDS in subfolders:
                subfolders.clear()
                found.append(Path(path))
            elif STALE in subfolders:
                subfolders.remove(STALE)
    runs = sorted(map(read_run_entry, found), reverse=True)
    if not runs:
        searched = ", ".join(map(str, folders))
        print(escape_control_characters(f"fedlocal-runs: no run in {searched}"), file=sys.stderr)
        sys.exit(2)
    print("\n".join(_format_run_list(runs)), flush=True)


def read_run_entry(folder: Path) -> RunEntry:
    """Read a run's row of the table; unreadable files give the state "damaged"."""
    file = folder / SUMMARY
    try:
        if file.exists():
            row = record = read_stored("summary", file)
            state = "diverged" if record.get("diverged") else "finished"
            selected = read_selected_round(record)
        else:
            row = _read_row(folder)
            selected = None
            state = "failed" if (folder / ERROR).exists() else "interrupted"
            state = "running" if is_folder_locked(folder) else state
            if (folder / ORIGIN).exists():
                record = read_stored("origin", folder / ORIGIN)
            else:
                path = folder / HYDRA_RECORDS / "overrides.yaml"
                typed = yaml.safe_load(read_text(path))
                record = upgrade("hydra", {"overrides": typed}, path)
        overrides = to_effective_overrides(
            record.get("overrides") or [], read_effective_setting_changes(record)
        )
        plain = [one.lstrip("+") for one in overrides]
        name = next((one[5:] for one in plain if one.startswith("name=")), "")
        name = str((record.get("config") or {}).get("name") or name)
        hidden = ("name=", "tracking", "baselines=")
        settings = " ".join(one for one in plain if not one.startswith(hidden))
        scores = _read_row(folder, selected) if selected else row
        metric = next((key for key in RESULT_FORMATS if scores.get(key) is not None), None)
        result = RESULT_FORMATS[metric].format(scores[metric]) if metric else ""
        result += f" in round {selected}" * bool(result and selected)
        rounds = format_count(row.get("round", 0), "round", ".0f")
    except OSError, ValueError, KeyError, TypeError, AttributeError, yaml.YAMLError:
        name = result = rounds = settings = ""
        state = "damaged"
    # The file that a run writes first tells when it started.
    files = (folder / one for one in (f"{HYDRA_RECORDS}/overrides.yaml", ORIGIN, SUMMARY))
    start_time = next(filter(Path.exists, files), folder).stat().st_mtime
    return RunEntry(start_time, name, result, state, rounds, str(folder), settings)


def _format_run_list(runs: list[RunEntry]) -> list[str]:
    """Return the lines of the table of runs; long settings are cut at the end of the line."""
    line_width = get_terminal_size().columns if sys.stdout.isatty() else PIPED_WIDTH
    dates = [f"{datetime.fromtimestamp(run.start_time):%Y-%m-%d %H:%M}" for run in runs]
    cells = [
        [date, *map(escape_control_characters, run[1:])]
        for date, run in zip(dates, runs, strict=True)
    ]
    *columns, settings = zip(*cells, strict=True)
    padded = [
        [cell.ljust(max(map(len, column))) for cell in column] for column in columns if any(column)
    ]
    max_length = max(MIN_SETTINGS_WIDTH, line_width - sum(len(column[0]) + 2 for column in padded))
    cut = [text if len(text) <= max_length else f"{text[: max_length - 1]}…" for text in settings]
    return ["  ".join(row).rstrip() for row in zip(*padded, cut, strict=True)]


def _read_row(folder: Path, round_number: int | None = None) -> dict[str, Any]:
    """Read the nonempty cells of a round's row, by default the last; {} without rows."""
    file = folder / METRICS_CSV
    if not file.exists():
        return {}
    with require_regular_file(file).open(encoding="utf-8") as text:
        rows = [*csv.DictReader(text)][:round_number]
    last = [{key: float(cell) for key, cell in row.items() if cell} for row in rows[-1:]]
    return next(iter(upgrade("metrics", {"rows": last}, file)["rows"]), {})
