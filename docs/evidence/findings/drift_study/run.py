"""Train the runs of the protocol that runs/ lacks. Tasks may run in separate processes.

python -m drift_study.run DIR [TASK ...]
"""

import contextlib
import io
import json
import sys
import tempfile
import time
from math import nan
from pathlib import Path
from unittest.mock import patch

from drift_study import protocol
from drift_study.protocol import CHANCE, METHODS, TASKS, Setting
from drift_study.records import Key, Record, append_record, read_records
from fedlocal.cli.main import main


def train_run(task: str, key: Key, data: Path) -> Record:
    """Run `fedlocal` in this process, which saves its start."""
    overrides = protocol.list_overrides(TASKS[task], METHODS[key.method], key.setting, key.seed)
    overrides.append(f"dataset.path={data / TASKS[task].dataset}.npz")
    output, start = io.StringIO(), time.process_time()
    with tempfile.TemporaryDirectory() as folder:
        with (
            patch.object(sys, "argv", ["fedlocal", *overrides, f"hydra.run.dir={folder}/run"]),
            contextlib.redirect_stdout(output),
            contextlib.redirect_stderr(output),
            # A run that diverges exits with an error, and has a summary.
            contextlib.suppress(SystemExit),
        ):
            main()
        path = Path(folder, "run/summary.json")
        if not path.exists():
            raise SystemExit(output.getvalue())
        summary = json.loads(path.read_text(encoding="utf-8"))
    seconds = round(time.process_time() - start, 1)
    megabytes = (summary["uplink_bytes"] + summary["downlink_bytes"]) / 1e6
    if summary["divergence"] or summary["train_loss"] is None:
        return Record(CHANCE, CHANCE, nan, megabytes, summary["round"], seconds)
    scores = summary["validation_accuracy"], summary["test_accuracy"], summary["train_loss"]
    return Record(*scores, megabytes, 0, seconds)


def run_method(task: str, method: str, data: Path) -> None:
    """Tune a method on a task, and run its reported seeds at the common and the tuned setting."""
    records = read_records(task)

    def validate(setting: Setting, seed: int) -> float:
        key = Key(method, setting, seed)
        if key not in records:
            records[key] = train_run(task, key, data)
            append_record(task, key, records[key])
        return records[key].validation_accuracy

    best, _ = protocol.tune_method(METHODS[method], validate)
    for setting in (protocol.get_common_setting(METHODS[method]), best):
        for seed in protocol.REPORTED_SEEDS:
            validate(setting, seed)
    print(task, method, best, flush=True)


if __name__ == "__main__":
    for name in sys.argv[2:] or TASKS:
        for one in METHODS:
            run_method(name, one, Path(sys.argv[1]).resolve())
