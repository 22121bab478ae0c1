"""`fedlocal-deploy run`, `status` and `stop`: the commands of an operator."""

import json
import os
import re
import shlex
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from time import monotonic, sleep, strftime

from fedlocal.flower.deploy.control_api import ControlApi
from fedlocal.flower.deploy.machine_settings import NODE_SETTINGS, load_port
from fedlocal.flower.deploy.membership import describe_roster_needed_to_resume
from fedlocal.flower.deploy.status import (
    format_node_status,
    format_superlink_status,
    read_latest_metrics,
    read_node_status,
    read_superlink_status,
)
from fedlocal.flower.deploy.submissions import (
    SUBMITTED,
    Submission,
    load_submission,
    load_submissions,
    locate_submission,
    save_submission,
    store_app,
)
from fedlocal.utils.files.folder_lock import is_folder_locked
from fedlocal.utils.files.run_layout import STOP
from fedlocal.utils.text import escape_control_characters

# Polling interval for a submission, and time limit for a starting SuperLink, in seconds.
PAUSE_SECONDS = 0.5
STARTING_SECONDS = 5.0
INTERRUPTED_EXIT_CODE = 130
_COLOR = re.compile(r"\x1b\[[0-9;]*m")
# Lines of Flower in a run's log that say nothing about the run.
_BOILERPLATE = re.compile(
    r"INFO *: |ERROR *: +Exit Code: |An unhandled exception occurred|For more information, visit"
    r"|🎊|Successfully installed |$"
)
# Both the progress display, after the run's name, and the log of evaluations report a round.
_PROGRESS = re.compile(r"(?:.*  )??((round \d+/\d+)  .*|a round is in progress$)")


def submit_run(
    superlink_folder: Path,
    run_folder: Path | None,
    overrides: Sequence[str],
    app_folder: Path | None,
    detach: bool,
) -> int:
    """Queue a training run at a running SuperLink, and print its log until it ends.

    If the same run is already active in the folder, it is not queued again.

    Without a `run_folder`, the run gets a dated folder under outputs/. `app_folder` has user code
    for the nodes, if any. With `detach`, the call returns at once.

    Returns:
        The exit code: 1 if the run was waited for and did not finish, otherwise 0.

    Raises:
        ValueError: The SuperLink is not running, the folder is in use by another run, the app is
            invalid, or a secure run needs a revoked site.
    """
    _check_superlink_running(superlink_folder)
    path = os.path.abspath((run_folder or Path(strftime("outputs/%Y-%m-%d/%H-%M-%S"))).expanduser())
    if invalid := [override for override in overrides if len(override.splitlines()) != 1]:
        raise ValueError(f"a setting must be one line of text, got {invalid[0]!r}")
    has_runtime = any(override.lstrip("+").startswith("runtime=") for override in overrides)
    default_runtime = [] if has_runtime else ["runtime=flower"]
    submission = Submission(path, [*default_runtime, *overrides], os.getcwd())
    earlier = load_submission(superlink_folder, path)
    if earlier is None or not earlier.is_active:
        # Repeating a finished run only delivers its model, which does not need all sites.
        is_done = (
            earlier and earlier.state == "finished" and earlier.overrides == submission.overrides
        )
        if not is_done and (
            advice := describe_roster_needed_to_resume(superlink_folder, submission)
        ):
            _print_escaped(advice)
        folder = Path(path)
        if is_folder_locked(folder):
            raise ValueError(
                f"{folder} is in use by another run; wait for it, or give another folder"
            )
        store_app(app_folder, locate_submission(superlink_folder, path) / "app")
        folder.mkdir(parents=True, exist_ok=True)
        (folder / STOP).unlink(missing_ok=True)
        save_submission(superlink_folder, submission)
    elif earlier.overrides != submission.overrides:
        raise ValueError(
            f"{path} is in use by a run with other settings ({shlex.join(earlier.overrides)}); stop"
            " that run, or give another folder"
        )
    if detach:
        command = _format_command("status", superlink_folder)
        _print_escaped(f"run {path} is submitted; `{command}` shows its progress")
        return 0
    return 0 if _follow_run(superlink_folder, path, with_log=True).state == "finished" else 1


def print_status(folder: Path, as_json: bool) -> int:
    """Run `fedlocal-deploy status` for a SuperLink's or a node's folder; return exit code 0.

    A SuperLink's report lists its runs and sites. A node's report says whether the node is running,
    and lists its saved models and latest events.
    """
    if (folder / NODE_SETTINGS).is_file():
        report = read_node_status(folder)
        lines = format_node_status(report)
    else:
        load_port(folder)
        report = read_superlink_status(folder, ControlApi(folder))
        lines = format_superlink_status(report)
    _print_escaped(json.dumps(report, indent=2) if as_json else "\n".join(lines))
    return 0


def stop_runs(superlink_folder: Path, run_folder: Path | None = None) -> int:
    """Ask runs to stop after their current round, and wait for that if the SuperLink is running.

    Failed runs that would resume at the SuperLink's next start no longer do so.

    `run_folder` is the output folder of the run to stop; None stops all runs.

    Returns:
        The exit code: 1 if a run failed instead of stopping, otherwise 0.

    Raises:
        ValueError: No run was submitted with this folder.
    """
    load_port(superlink_folder)
    submissions = load_submissions(superlink_folder)
    if run_folder is not None:
        path = run_folder.expanduser().resolve()
        submissions = [one for one in submissions if Path(one.folder).resolve() == path]
        if not submissions:
            command = _format_command("status", superlink_folder)
            raise ValueError(f"no run was submitted with the folder {path}; see `{command}`")
    active = [one for one in submissions if one.is_active]
    waiting = [one for one in submissions if one.resumes]
    for submission in waiting:
        submission.resumes = False
        save_submission(superlink_folder, submission)
        _print_escaped(f"run {submission.folder} will not resume by itself")
    for submission in active:
        Path(submission.folder, STOP).touch()
    if not active and not waiting:
        _print_escaped(
            f"run {run_folder} is not active" if run_folder else "no submitted run is active"
        )
    if active and not is_folder_locked(superlink_folder / SUBMITTED):
        _print_escaped(
            "the SuperLink is not running; when it starts, it only writes the models of its runs"
        )
        return 0
    for submission in active:
        _print_escaped(f"run {submission.folder} stops after the current round")
    ended = [_follow_run(superlink_folder, one.folder, with_log=False) for one in active]
    return int(any(one.state == "failed" for one in ended))


def _check_superlink_running(superlink_folder: Path) -> None:
    """Wait briefly for the SuperLink to start; raise ValueError if it is not running."""
    load_port(superlink_folder)
    deadline = monotonic() + STARTING_SECONDS
    while not is_folder_locked(superlink_folder / SUBMITTED):
        if monotonic() > deadline:
            command = _format_command("superlink", superlink_folder)
            raise ValueError(f"the SuperLink is not running; start it with `{command}`")
        sleep(PAUSE_SECONDS)


def _follow_run(superlink_folder: Path, run_folder: str, with_log: bool) -> Submission:
    """Wait for a run to end, across SuperLink restarts; print and return its final state.

    `run_folder` is the run's output folder. With `with_log`, the run's log is printed while
    waiting. Ctrl-C exits this process without stopping the run.
    """
    run_log = _RunLogPrinter(ControlApi(superlink_folder))
    last_notice = ""
    try:
        while True:
            if (submission := load_submission(superlink_folder, run_folder)) is None:
                raise ValueError(
                    f"the submission of {run_folder} has been removed from {superlink_folder}"
                )
            notice = submission.message and f"{submission.message}; the run starts again"
            if not is_folder_locked(superlink_folder / SUBMITTED):
                notice = "the SuperLink is not running; the run resumes when it starts"
            # Before the log, which blocks until the attempt ends.
            if submission.is_active and notice and last_notice != notice:
                last_notice = notice
                _print_escaped(notice)
            if with_log and submission.run_id:
                with suppress(ConnectionError):
                    run_log.show(submission.run_id)
            if not submission.is_active:
                break
            sleep(PAUSE_SECONDS)
    except KeyboardInterrupt:
        _print_escaped(
            f"\nno longer waiting; `{_format_command('status', superlink_folder)}` shows the run"
        )
        sys.exit(INTERRUPTED_EXIT_CODE)
    last_round = read_latest_metrics(Path(run_folder)).get("round")
    after = f" after round {last_round}" if last_round else ""
    reason = "" if run_log.last_error.endswith(submission.message) else submission.message
    reason_suffix = f": {reason}" if reason else ""
    _print_escaped(f"run {run_folder} has {submission.state}{after}{reason_suffix}")
    return submission


class _RunLogPrinter:
    """Streams a run's log from the SuperLink to stdout, without repeating lines on reconnection.

    Attributes:
        last_error: The latest line that reports an error.
    """

    def __init__(self, api: ControlApi) -> None:
        self._api = api
        self._times = dict[int, float]()
        self._round: str | None = None
        self.last_error = ""

    def show(self, run_id: int) -> None:
        """Print the rest of an attempt's log, until the attempt ends."""
        for text, time in self._api.stream_log(run_id, self._times.get(run_id, 0.0)):
            self._times[run_id] = max(time, self._times.get(run_id, 0.0))
            for line in _COLOR.sub("", text).splitlines():
                self._print_line(line)

    def _print_line(self, line: str) -> None:
        """Print a log line, unless it is Flower's boilerplate or repeats a round's progress."""
        if progress := _PROGRESS.match(line):
            if progress[2] is None or progress[2] != self._round:
                _print_escaped(progress[1])
            self._round = progress[2]
        elif not _BOILERPLATE.match(line):
            _print_escaped(line)
            if line.startswith("ERROR"):
                self.last_error = line


def _format_command(subcommand: str, superlink_folder: Path) -> str:
    """Return the shell command `fedlocal-deploy SUBCOMMAND SUPERLINK_FOLDER`."""
    return shlex.join(["fedlocal-deploy", subcommand, str(superlink_folder)])


def _print_escaped(text: str) -> None:
    """Print text with its control characters escaped, except for line breaks."""
    print("\n".join(map(escape_control_characters, text.split("\n"))), flush=True)
