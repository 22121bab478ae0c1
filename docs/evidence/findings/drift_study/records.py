"""The results of the study: runs/TASK.csv has a row for each run."""

import csv
from pathlib import Path
from typing import NamedTuple

from drift_study.protocol import Setting

FOLDER = Path(__file__).resolve().parent / "runs"


class Key(NamedTuple):
    """A run of a task."""

    method: str
    setting: Setting
    seed: int


class Record(NamedTuple):
    """The end of a run. A run that diverged has chance accuracy, and the round in which it did."""

    validation_accuracy: float
    test_accuracy: float
    train_loss: float
    megabytes: float
    diverged_in_round: float
    cpu_seconds: float


def read_records(task: str) -> dict[Key, Record]:
    """Return the stored runs of a task."""
    path = FOLDER / f"{task}.csv"
    if not path.exists():
        return {}
    _, *rows = csv.reader(path.read_text(encoding="utf-8").splitlines())
    return {
        Key(method, Setting(float(lr), float(threshold)), int(seed)): Record(*map(float, values))
        for method, lr, threshold, seed, *values in rows
    }


def append_record(task: str, key: Key, record: Record) -> None:
    """Store a run."""
    with (FOLDER / f"{task}.csv").open("a", encoding="utf-8", newline="") as file:
        writer = csv.writer(file, lineterminator="\n")
        if file.tell() == 0:
            writer.writerow(["method", *Setting._fields, "seed", *Record._fields])
        writer.writerow([key.method, *key.setting, key.seed, *(f"{one:.6g}" for one in record)])
