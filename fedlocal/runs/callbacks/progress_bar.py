"""Callbacks that show a run's progress: as a bar, as log lines, or as a line in a notebook."""

from threading import Timer
from time import monotonic
from typing import Any, ClassVar

from rich.console import Console
from rich.filesize import decimal
from rich.progress import BarColumn, MofNCompleteColumn, TextColumn, TimeRemainingColumn
from rich.progress import Progress as Bar
from rich.table import Column

from fedlocal.rounds.metrics import CLIENT_ACCURACY
from fedlocal.runs.callbacks.base import Callback, Snapshot
from fedlocal.utils.run_warnings import warn
from fedlocal.utils.text import escape_control_characters

# Seconds between two updates of a notebook.
NOTEBOOK_UPDATE_SECONDS = 0.2
# Minimum time between two log lines: in seconds, and as a fraction of the elapsed time.
MIN_LOG_SECONDS = 10.0
MIN_LOG_FRACTION = 0.02
# Maximum length of a run's name in a log line.
MAX_NAME_LENGTH = 60


def create_progress_display(name: str = "", console: Console | None = None) -> Callback:
    """Return the progress callback that suits the output: terminal, notebook or log."""
    console = console or Console()
    if console.is_jupyter:
        return FailSafeDisplay(NotebookProgressLine())
    return FailSafeDisplay(
        ProgressBar(name, console) if console.is_terminal or not name else ProgressLog(name)
    )


class FailSafeDisplay(Callback):
    """Wraps a progress display, so that an error in it disables the display and not the run."""

    def __init__(self, display: Callback) -> None:
        self._display = display

    def on_start(self, run: Snapshot) -> None:
        self._call_or_disable("on_start", run)

    def on_round(self, run: Snapshot) -> None:
        self._call_or_disable("on_round", run)

    def on_end(self, run: Snapshot) -> None:
        self._call_or_disable("on_end", run)

    def _call_or_disable(self, method: str, run: Snapshot) -> None:
        """Call a method of the display; after an error, warn and disable the display."""
        try:
            getattr(self._display, method)(run)
        except Exception as error:
            self._display = Callback()
            warn(f"the progress is not shown: {error!r}", stacklevel=2)


class ProgressBar(Callback):
    """Shows loss, accuracy, bytes and rounds per second; silent without a terminal."""

    def __init__(self, name: str, console: Console) -> None:
        # The other columns take 89 characters.
        name_column = Column(
            no_wrap=True, overflow="ellipsis", max_width=max(8, console.width - 89)
        )
        self._bar = Bar(
            # Overrides hold brackets, which rich would read as markup.
            TextColumn("{task.description}", markup=False, table_column=name_column),
            BarColumn(bar_width=10),
            MofNCompleteColumn(),
            TextColumn("{task.fields[metrics]}"),
            TimeRemainingColumn(compact=True),
            console=console,
            disable=not console.is_terminal,
            # A line with the result follows.
            transient=True,
        )
        self._task = self._bar.add_task(escape_control_characters(name), total=None, metrics="")

    def on_start(self, run: Snapshot) -> None:
        self._bar.start()
        self.on_round(run)

    def on_round(self, run: Snapshot) -> None:
        if not self._bar.disable:
            metrics = (
                f"{format_round_metrics(run.row, short=True)}  {format_round_speed(run.row)}"
                if run.row
                else ""
            )
            self._bar.update(self._task, completed=run.round, total=run.rounds, metrics=metrics)

    def on_end(self, run: Snapshot) -> None:
        self._bar.stop()


class ProgressLog(Callback):
    """Callback that prints a run's progress as occasional plain lines, for output to a log.

    A line follows a round unless the previous line was printed recently. If several runs are active
    in the process, only the first prints, and mentions the number of others.
    """

    _active_logs: ClassVar[list[ProgressLog]] = []

    def __init__(self, name: str) -> None:
        text = escape_control_characters(name)
        self._name = text if len(text) <= MAX_NAME_LENGTH else f"{text[: MAX_NAME_LENGTH - 1]}…"
        self._start_time = 0.0
        self._last_print_time = 0.0
        # The first round begins with a trial of the model and a trace, which may take long.
        self._first_round_timer = Timer(
            MIN_LOG_SECONDS, self._print_line, ["a round is in progress"]
        )
        self._first_round_timer.daemon = True

    def on_start(self, run: Snapshot) -> None:
        self._start_time = self._last_print_time = monotonic()
        self._active_logs.append(self)
        self._first_round_timer.start()

    def on_round(self, run: Snapshot) -> None:
        self._first_round_timer.cancel()
        now = monotonic()
        min_interval = max(MIN_LOG_SECONDS, MIN_LOG_FRACTION * (now - self._start_time))
        if not run.is_finished and now - self._last_print_time >= min_interval:
            self._last_print_time = now
            self._print_line(
                f"round {run.round}/{run.rounds}  {format_round_metrics(run.row)}"
                f"  {format_round_speed(run.row)}"
            )

    def on_end(self, run: Snapshot) -> None:
        self._first_round_timer.cancel()
        self._active_logs.remove(self)

    def _print_line(self, text: str) -> None:
        """Print a line with the run's name, if this run is the first of the active runs."""
        if self._active_logs[:1] == [self]:
            others = len(self._active_logs) - 1
            suffix = f"  (and {others} more jobs)" if others else ""
            print(f"{self._name}  {text}{suffix}", flush=True)


class NotebookProgressLine(Callback):
    """Callback that shows the current round and its metrics as one updating line in a notebook.

    The line stays visible when the run is over.
    """

    def __init__(self) -> None:
        from IPython.display import display

        self._line: Any = display({"text/plain": ""}, raw=True, display_id=True)
        self._last_update_time = 0.0

    def on_round(self, run: Snapshot) -> None:
        if run.is_finished or monotonic() - self._last_update_time > NOTEBOOK_UPDATE_SECONDS:
            self._last_update_time = monotonic()
            text = f"round {run.round}/{run.rounds}  {format_round_metrics(run.row)}"
            self._line.update({"text/plain": text}, raw=True)


def format_round_metrics(row: dict[str, Any], short: bool = False) -> str:
    """Return a line with a round's loss, accuracy (R2 for regression) if defined, and bytes.

    If clients are evaluated, the accuracy is the mean of the clients' accuracies. A `short` line
    has the total of the bytes in place of each direction.
    """
    up = row["uplink_bytes"]
    down = row["downlink_bytes"]
    traffic = f"{decimal(up + down)} total" if short else f"{decimal(up)} up  {decimal(down)} down"
    has_client_accuracy = row.get(CLIENT_ACCURACY) is not None
    accuracy = ("client acc", CLIENT_ACCURACY) if has_client_accuracy else ("acc", "test_accuracy")
    scores = accuracy, ("test R2", "test_r2")
    if all(row.get(key) is None for _, key in scores):
        scores = ("validation acc", "validation_accuracy"), ("validation R2", "validation_r2")
    parts = [
        f"{label} {row[key]:.4g}"
        for label, key in (("loss", "train_loss"), *scores)
        if row.get(key) is not None
    ]
    return "  ".join([*parts, traffic])


def format_round_speed(row: dict[str, Any]) -> str:
    """Return the measured speed: rounds per second, or seconds per round for a slow run.

    >>> format_round_speed({"round": 5, "wall_seconds": 2.0})
    '2.5 rounds/s'
    >>> format_round_speed({"round": 2, "wall_seconds": 90.0})
    '45.0 s/round'
    """
    speed = row["round"] / max(row["wall_seconds"], 1e-9)
    return f"{1 / speed:.1f} s/round" if 0 < speed < 1 else f"{speed:.1f} rounds/s"
