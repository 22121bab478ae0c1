"""Tracker for TensorBoard: event files in the run's folder."""

import json
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path
from textwrap import indent
from typing import Any, ClassVar

from fedlocal.tracking.tracker import read_metrics_before_resume
from fedlocal.utils.files.run_layout import TENSORBOARD
from fedlocal.utils.flat_config import flatten


@dataclass
class TensorBoardTracker:
    """Tracker that writes metrics by round, and the configuration, to `tensorboard/`.

    TensorBoard stores values in single precision; `metrics.csv` has the full precision.
    """

    title: ClassVar[str] = "TensorBoard"
    _writer: Any = field(default=None, init=False)

    def start(
        self, folder: Path, config: dict[str, Any], name: str, group: str | None, resumed: int
    ) -> None:
        """Open a new event file. On resume, its rounds replace the same rounds in earlier files.

        Raises:
            RuntimeError: TensorBoard is not installed.
        """
        try:
            from tensorboard.plugins.hparams.summary_v2 import hparams_pb
            from torch.utils.tensorboard import SummaryWriter
        except ImportError as error:
            raise RuntimeError("not installed; uv pip install 'fedlocal[tensorboard]'") from error
        # A crash may have truncated the last round in the earlier event files.
        purge_step = (
            min(_read_last_tensorboard_step(folder / TENSORBOARD), resumed + 1) if resumed else 0
        )
        self._writer = SummaryWriter(str(folder / TENSORBOARD), purge_step=purge_step)
        if purge_step == 0:
            # The indentation makes a code block in Markdown.
            self._writer.add_text("config", indent(json.dumps(config, indent=2), "    "))
            hparams = {
                key: value if isinstance(value, bool | int | float | str) else str(value)
                for key, value in flatten(config).items()
            }
            self._writer.file_writer.add_summary(hparams_pb(hparams))
        for row in read_metrics_before_resume(folder, resumed, config)[max(purge_step - 1, 0) :]:
            self._write_scalars(row)

    def log(self, row: dict[str, Any]) -> None:
        """Write one round's metrics. None values are skipped."""
        self._write_scalars(row)
        # A crash must not lose more rounds than metrics.csv does.
        self._writer.flush()

    def _write_scalars(self, row: dict[str, Any]) -> None:
        for key, value in row.items():
            if key != "round" and value is not None:
                self._writer.add_scalar(key, value, row["round"])

    def finish(self, summary: dict[str, Any] | None) -> None:
        """Close the event file."""
        self._writer.close()


def read_last_logged_round(folder: Path) -> int:
    """Return the highest round number in the TensorBoard event files of the run in `folder`.

    A run writes a new event file whenever it starts or resumes, and all of them are read. The
    result is 0 if there are no events, or if TensorBoard is not installed.
    """
    files = [*(folder / TENSORBOARD).glob("events.out.tfevents.*")]
    if not files or find_spec("tensorboard") is None:
        return 0
    from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader

    events = (event for file in files for event in LegacyEventFileLoader(str(file)).Load())
    return max((event.step for event in events), default=0)


def _read_last_tensorboard_step(folder: Path) -> int:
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
