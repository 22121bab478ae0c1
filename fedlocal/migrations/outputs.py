"""Recognize what earlier releases wrote without a format number: W&B logs and reports' files."""

import re
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

# What each release wrote into the first line of a table's .csv file, by the table's name.
_HEADERS = {
    "summary": rb"run,.*\buplink_bytes\b",
    "groups": rb"(.*,)?n,.*\buplink_bytes_std\b",
    "target": rb".*\breached\b",
    "published": rb".*\bours_std\b",
    "by_client": rb".*\bexamples\b.*\baccuracy\b",
    "comparison": rb".*\bmetric,a,b\b",
}
_CONTENTS = {
    ".md": rb"\A- |\n\|[ :]*-",
    ".tex": rb"\\begin\{tabular\}",
    ".png": rb"Matplotlib",
    ".html": rb"fedlocal",
}
# The figures of a large report follow its tables within this time.
_MAX_REPORT_SECONDS = 1800


def migrate_wandb_row(row: Mapping[str, Any], key: str) -> dict[str, Any]:
    """Return a row of an offline log with the last logged round under `key`; 0 if it has none.

    W&B's logs have no format number. Releases up to 0.7 logged `round`, but not `key`.
    """
    return {key: row.get("round", 0), **row}


def read_last_wandb_round(summary: Any, key: str, step: int) -> int:
    """Return the last round that a W&B run has on the server.

    Args:
        summary: The run's summary.
        key: The key of the last round that fedlocal has logged.
        step: The run's next step. It followed the round, unless the user's calls had advanced it.
    """
    last = summary.get(key)
    return int(min(step - 1, summary.get("round", 0)) if last is None else last)


def list_unrecorded_report_files(folder: Path, names: Collection[str]) -> list[str]:
    """Return those of these files that look like a report's, and are no newer than its tables."""
    tables = {
        stem
        for stem, header in _HEADERS.items()
        if f"{stem}.csv" in names and re.match(header, _read_first_line(folder / f"{stem}.csv"))
    }
    if "summary" not in tables:
        return []
    end = (folder / "summary.csv").stat().st_mtime + _MAX_REPORT_SECONDS

    def is_own(path: Path) -> bool:
        if path.stem in _HEADERS and path.suffix != ".png" and path.stem not in tables:
            return False
        return path.suffix == ".csv" or bool(re.search(_CONTENTS[path.suffix], path.read_bytes()))

    recent = (name for name in names if (folder / name).stat().st_mtime <= end)
    return [name for name in recent if is_own(folder / name)]


def _read_first_line(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.readline()
