"""Find the earlier rounds of a resumed run, and which of them the trackers have logged.

If a process is killed, a tracker may lack the last rounds, or have only a part of one round.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from fedlocal.migrations.results import migrate_wandb_row
from fedlocal.report.runs import read_rows
from fedlocal.tracking.disclosure import select_disclosed
from fedlocal.tracking.wandb_history import LOGGED_ROUND
from fedlocal.utils.files.run_layout import METRICS_CSV

# Sizes in W&B's log, which has the LevelDB format: file header, block, fragment header.
FILE_HEADER_BYTES = 7
BLOCK_BYTES = 1 << 15
FRAGMENT_HEADER_BYTES = 7
# Fragment types that end a record: FULL and LAST.
FINAL_FRAGMENT_TYPES = (1, 4)


def read_metrics_before_resume(
    folder: Path, completed_rounds: int, config: dict[str, Any]
) -> list[dict[str, Any]]:
    """Return the metrics of the rounds that a run had completed before it was resumed.

    These are the first `completed_rounds` rows of metrics.csv in the run's `folder`, or [] if there
    is no such file. Trackers use them to log rounds that they missed in a crash, so they have only
    the columns that the trackers' `config` discloses.
    """
    if not (completed_rounds and (folder / METRICS_CSV).exists()):
        return []
    return [select_disclosed(row, config) for row in read_rows(folder)[:completed_rounds]]


def read_last_tensorboard_step(folder: Path) -> int:
    """Return the step of the last complete event in a folder's newest TensorBoard event file.

    The step is a round number. The result is 0 if there is no such event.
    """
    from tensorboard.compat.proto.event_pb2 import Event  # pyright: ignore[reportAttributeAccessIssue]

    files = sorted(folder.glob("events.out.tfevents.*"))
    log = files[-1].read_bytes() if files else b""
    offset = 0
    last_event = b""
    while offset + 8 <= len(log):
        # Length, its checksum, the event and its checksum.
        start = offset + 12
        end = offset + 12 + int.from_bytes(log[offset : offset + 8], "little")
        if end + 4 > len(log):
            break
        last_event = log[start:end]
        offset = end + 4
    return Event.FromString(last_event).step


def read_offline_wandb_rounds(folder: Path, run_id: str) -> set[int]:
    """Return the round numbers recorded in the offline logs of W&B run `run_id` under `folder`."""
    from wandb.proto.wandb_internal_pb2 import Record  # pyright: ignore[reportAttributeAccessIssue]

    paths = folder.glob(f"wandb/offline-run-*-{run_id}/*.wandb")
    records = (
        Record.FromString(one) for path in paths for one in _parse_wandb_records(path.read_bytes())
    )
    rounds = set[int]()
    for record in records:
        row = {one.key or ".".join(one.nested_key): one.value_json for one in record.history.item}
        if number := migrate_wandb_row(row, LOGGED_ROUND)[LOGGED_ROUND]:
            rounds.add(int(number))
    return rounds


def _parse_wandb_records(log: bytes) -> Iterator[bytes]:
    """Yield each serialized protobuf record in the contents of a binary .wandb log file.

    An incomplete last record, as a crash may leave it, is skipped.
    """
    offset = FILE_HEADER_BYTES
    record = b""
    while offset + FRAGMENT_HEADER_BYTES <= len(log):
        if (remaining := BLOCK_BYTES - offset % BLOCK_BYTES) < FRAGMENT_HEADER_BYTES:
            offset += remaining
            continue
        end = (
            offset + FRAGMENT_HEADER_BYTES + int.from_bytes(log[offset + 4 : offset + 6], "little")
        )
        if end > len(log):
            return
        record += log[offset + FRAGMENT_HEADER_BYTES : end]
        if log[offset + 6] in FINAL_FRAGMENT_TYPES:
            yield record
            record = b""
        offset = end
