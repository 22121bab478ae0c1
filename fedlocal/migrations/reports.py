"""Recognize the files of a report from before format 8, which kept no record of them."""

import re
from collections.abc import Collection
from pathlib import Path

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
