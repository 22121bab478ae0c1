"""The contents of run folders, in forms that tests compare."""

import csv
import hashlib
import json
from pathlib import Path

from safetensors.torch import load_file

from fedlocal.runs.warnings_file import read_warnings
from tests.support.runs import MEASURED


def left(folder):
    """What a job left, but for what times and says how it was run."""
    summary = json.loads((folder / "summary.json").read_text())
    for key in (*MEASURED, "executor"):
        del summary[key]
    with (folder / "metrics.csv").open(newline="") as file:
        rows = [row | {"wall_seconds": ""} for row in csv.DictReader(file)]
    return summary, rows, load_file(folder / "model.safetensors")


def digests(folder: Path) -> dict[str, str]:
    files = [path for path in sorted(folder.rglob("*")) if path.is_file()]
    return {str(path): hashlib.sha256(path.read_bytes()).hexdigest() for path in files}


def find_warnings(folder: Path) -> list[str]:
    """Return the stored warnings of all runs below a folder."""
    return [text for path in folder.rglob("warnings.json") for text in read_warnings(path.parent)]


def read_bits(file):
    return {name: one.numpy().tobytes() for name, one in load_file(file).items()}


def drop_wall_time(rows):
    return [{key: value for key, value in row.items() if key != "wall_seconds"} for row in rows]
