"""The audit log in a site's folder: one line of JSON for each decision on a run."""

import json
import os
from datetime import UTC, datetime
from pathlib import Path

from fedlocal.flower.deploy.allow.admission import Task

AUDIT_LOG = "audit.jsonl"
# Bytes at the end of the log in which a run's last entry is looked for.
_TAIL_BYTES = 1 << 20


def log_admission_decision(node_folder: Path, task: Task, refusal_reason: str | None) -> None:
    """Append to the site's audit log whether a task from the server was allowed or refused.

    `refusal_reason` is the reason for refusing, or None if the task was allowed. The entry is
    synced to disk, or skipped if it repeats the last entry of the same run.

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
        "refusal": refusal_reason,
    }
    line = json.dumps({"time": datetime.now(UTC).isoformat(timespec="seconds")} | entry).encode()
    descriptor = os.open(node_folder / AUDIT_LOG, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600)
    with open(descriptor, "a+b") as log:
        size = log.tell()
        tail_start = log.seek(max(0, size - _TAIL_BYTES - len(line)))
        tail = log.read(size - tail_start)
        if not _is_repeated_entry(line, tail):
            # A power failure may have cut the last line.
            separator = b"" if tail[-1:] in (b"", b"\n") else b"\n"
            log.write(separator + line + b"\n")
            log.flush()
            os.fsync(descriptor)


def _is_repeated_entry(line: bytes, tail: bytes) -> bool:
    """Return whether a new audit log line repeats the latest entry of the same run.

    `tail` holds the last bytes of the log file. Timestamps are ignored.
    """
    _, run, rest = line.split(b",", 2)
    entries = (earlier.split(b",", 2) for earlier in reversed(tail.splitlines()))
    return next((entry[2:] == [rest] for entry in entries if entry[1:2] == [run]), False)
