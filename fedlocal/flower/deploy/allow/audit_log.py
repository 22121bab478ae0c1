"""The audit log in a site's folder: one line of JSON for each decision on a run."""

import json
import os
from datetime import UTC, datetime
from pathlib import Path

from fedlocal.flower.deploy.allow.admission import Task

AUDIT_LOG = "audit.jsonl"
# Bytes at the end of the log in which a run's last entry is looked for.
_TAIL = 1 << 20


def log_task(node_folder: Path, task: Task, refusal: str | None) -> None:
    """Append a decision and flush it to disk, unless it repeats the last entry of its run.

    Raises:
        OSError: The log cannot be written.
    """
    entry = {
        # Many readers of JSON would round a number of 64 bits.
        "run": str(task.run),
        "task": task.kind,
        "app": task.bundle.hash,
        "run_config": dict(sorted(task.run_config.items())),
        "overrides": task.overrides,
        "refusal": refusal,
    }
    line = json.dumps({"time": datetime.now(UTC).isoformat(timespec="seconds")} | entry).encode()
    # The overrides of a private run hold its secret seed.
    descriptor = os.open(node_folder / AUDIT_LOG, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600)
    with open(descriptor, "a+b") as log:
        size = log.tell()
        tail = log.read(size - log.seek(max(0, size - _TAIL - len(line))))
        if not _is_repeated_entry(line, tail):
            # A power failure may have cut the last line.
            log.write(b"\n" * (tail[-1:] not in b"\n") + line + b"\n")
            log.flush()
            os.fsync(descriptor)


def _is_repeated_entry(line: bytes, tail: bytes) -> bool:
    _, run, rest = line.split(b",", 2)
    entries = (earlier.split(b",", 2) for earlier in reversed(tail.splitlines()))
    return next((entry[2:] == [rest] for entry in entries if entry[1:2] == [run]), False)
