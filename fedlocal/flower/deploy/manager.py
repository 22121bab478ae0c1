"""The run manager, a thread next to the SuperLink that starts submitted runs and resumes them."""

import json
import os
import re
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Event, Thread
from time import monotonic

import tomli_w

from fedlocal.flower.deploy import superlink_and_supernode as programs
from fedlocal.flower.deploy.control_api import ControlApi, FlowerRun
from fedlocal.flower.deploy.membership import list_run_sites, read_revoked_keys
from fedlocal.flower.deploy.status import read_latest_metrics
from fedlocal.flower.deploy.submissions import (
    SUBMITTED,
    State,
    Submission,
    load_submissions,
    locate_submission,
    save_submission,
    warn_once,
)
from fedlocal.flower.host.event_log import append_event
from fedlocal.flower.protocol.sites import RESUMABLE, SUPERLINK_FAILED
from fedlocal.migrations import read_stored
from fedlocal.utils.files.folder_lock import is_folder_locked, lock_folder
from fedlocal.utils.files.run_layout import STOP, SUMMARY
from fedlocal.utils.files.writing import OWNER_ONLY_MODE, write_atomically
from fedlocal.utils.text import escape_control_characters

# Polling interval for the submissions, and timeout of `flwr run`, in seconds.
PAUSE_SECONDS = 2.0
START_SECONDS = 300.0
# Seconds for an attempt's ServerApp to start. Flower launches it again every 30 s, without end.
LAUNCH_SECONDS = 70.0
# A run fails after this many attempts without a completed round.
MAX_STARTS = 5
# Beginning of Flower's details on a ServerApp that raised an exception.
EXCEPTION_PREFIX = "ServerApp failed with exception: "


@contextmanager
def manage_runs_in_background(superlink_folder: Path) -> Iterator[None]:
    """Start and resume submitted runs in a background thread while the `with` block lasts.

    `superlink_folder` is the SuperLink's folder, in which `fedlocal-deploy run` stores the runs.
    """
    ended = Event()
    manager = RunManager(superlink_folder, ControlApi(superlink_folder))
    thread = Thread(target=manager.run, args=(ended,), daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join(PAUSE_SECONDS)


class RunManager:
    """Starts and resumes the submitted runs during the lifetime of one SuperLink process."""

    def __init__(self, superlink: Path, api: ControlApi) -> None:
        """Manage the submissions in the SuperLink's folder."""
        self._superlink = superlink.absolute()
        self._api = api
        self._has_recovered = False
        # The time by which each attempt that is still starting must have started, by its id.
        self._deadlines: dict[int, float] = {}

    def run(self, ended: Event) -> None:
        """Poll the submissions until the event is set."""
        while not ended.is_set():
            try:
                (self._superlink / SUBMITTED).mkdir(mode=0o700, exist_ok=True)
                # A second SuperLink with this folder must leave the runs of the first alone.
                with lock_folder(self._superlink / SUBMITTED):
                    while not ended.wait(PAUSE_SECONDS):
                        # The SuperLink is starting, busy or ending.
                        with suppress(ConnectionError):
                            self.poll_submissions()
            except Exception as error:
                # For example a full disk; runs must resume once that is repaired.
                warn_once(f"submitted runs cannot be managed: {error}")
                ended.wait(PAUSE_SECONDS)

    def poll_submissions(self) -> None:
        """Record the runs that have ended, and start those that are queued."""
        if not self._has_recovered:
            if revoked := read_revoked_keys(self._superlink):
                self._api.update_nodes([], revoked)
            self._requeue_interrupted_runs()
            self._has_recovered = True
        for submission in load_submissions(self._superlink):
            if submission.state == "running":
                self._poll_attempt(submission)
            if submission.state == "queued":
                self._start_attempt(submission)

    def _poll_attempt(self, submission: Submission) -> None:
        """Record that a run's attempt has started or ended; requeue it if its start times out."""
        folder = Path(submission.folder)
        run_id = submission.run_id
        # A run that holds its folder is alive, and each request to Flower leaks some memory.
        is_alive = is_folder_locked(folder)
        if not is_alive and (run := self._fetch_flower_run(submission)).end:
            return self._record_outcome(submission, run)
        if run_id not in self._deadlines:
            return
        if is_alive or not self._api.is_starting(run_id):
            del self._deadlines[run_id]
            submission.message = ""
            save_submission(self._superlink, submission)
        elif monotonic() > self._deadlines[run_id]:
            reason = (
                f"the ServerApp did not start within {LAUNCH_SECONDS:g} s (attempt"
                f" {submission.starts} of {MAX_STARTS}); check the machine's load and the"
                " SuperLink's output"
            )
            self._set_state(submission, "queued", reason)

    def _requeue_interrupted_runs(self) -> None:
        """Queue the runs that the previous SuperLink process left unfinished."""
        for submission in load_submissions(self._superlink):
            was_interrupted = (
                submission.state == "running" and not self._fetch_flower_run(submission).end
            )
            if was_interrupted or (submission.state == "failed" and submission.resumes):
                self._set_state(submission, "queued", "the SuperLink was restarted")

    def _fetch_flower_run(self, submission: Submission) -> FlowerRun:
        """Return Flower's record of the latest attempt; an unknown one counts as failed."""
        unknown = FlowerRun(submission.run_id, "", "failed", "the SuperLink has lost the run")
        return next(iter(self._api.list_runs(submission.run_id)), unknown)

    def _record_outcome(self, submission: Submission, run: FlowerRun) -> None:
        """Set a submission's state from the outcome of its attempt."""
        summary = Path(submission.folder, SUMMARY)
        stop = Path(submission.folder, STOP)
        reason = run.details.removeprefix(EXCEPTION_PREFIX)
        if run.end == "completed" and summary.exists() and not stop.exists():
            divergence = read_stored("summary", summary).get("divergence", "")
            self._set_state(submission, "failed" if divergence else "finished", divergence)
        elif run.end != "failed":
            self._set_state(submission, "stopped")
        elif run.details.startswith(EXCEPTION_PREFIX) and SUPERLINK_FAILED not in reason:
            resumes = RESUMABLE in reason and not stop.exists()
            self._set_state(submission, "failed", reason, resumes)
        else:
            self._set_state(submission, "queued", reason)

    def _start_attempt(self, submission: Submission) -> None:
        """Start a queued run, or fail it after too many attempts without a completed round."""
        # Flower takes a minute to notice that an earlier attempt is gone, or would still start it.
        for run in self._api.list_runs():
            if run.folder == submission.folder and not run.end:
                self._api.stop(run.run_id)
        if is_folder_locked(Path(submission.folder)):
            return
        rounds = int(read_latest_metrics(Path(submission.folder)).get("round", 0))
        starts = 0 if rounds > submission.rounds else submission.starts
        if starts >= MAX_STARTS:
            reason = (
                f"{starts} attempts completed no round; the last ended with: {submission.message}"
            )
            return self._set_state(submission, "failed", reason)
        submission.starts = starts + 1
        submission.rounds = rounds
        save_submission(self._superlink, submission)
        try:
            submission.run_id = self._submit(submission)
        except (RuntimeError, subprocess.TimeoutExpired) as error:
            return self._set_state(submission, "queued", str(error))
        self._deadlines[submission.run_id] = monotonic() + LAUNCH_SECONDS
        # Until this attempt has started, `run` and `status` show why the last one ended.
        self._set_state(submission, "running", submission.message)

    def _submit(self, submission: Submission) -> int:
        """Start an attempt with `flwr run`; return its id, or raise RuntimeError."""
        submission_dir = locate_submission(self._superlink, submission.folder)
        config = {
            "overrides": shlex.join(submission.overrides),
            "folder": submission.folder,
            "directory": submission.directory,
            "sites": " ".join(list_run_sites(self._superlink, submission)),
        }
        file = submission_dir / "run-config.toml"
        write_atomically(file, tomli_w.dumps(config), OWNER_ONLY_MODE)
        flwr = programs.find_flower_program("flwr")
        command = [flwr, "run", str(submission_dir / "app"), programs.CONNECTION]
        result = subprocess.run(
            [*command, "--run-config", str(file), "--format", "json"],
            env=os.environ | programs.build_flower_env(programs.get_flower_home(self._superlink)),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            timeout=START_SECONDS,
            check=False,
        )
        if match := re.search(r'"run-id": "(\d+)"', result.stdout):
            return int(match[1])
        reason = result.stdout + result.stderr
        with suppress(ValueError, KeyError):
            reason = json.loads(result.stdout)["error-message"]
        raise RuntimeError(f"flwr run failed: {' '.join(reason.split())[-500:]}")

    def _set_state(
        self, submission: Submission, state: State, message: str = "", resumes: bool = False
    ) -> None:
        """Save and log a submitted run's new state.

        `Submission` describes `message` and `resumes`.
        """
        submission.state = state
        submission.message = message
        submission.resumes = resumes
        save_submission(self._superlink, submission)
        if not submission.is_active:
            Path(submission.folder, STOP).unlink(missing_ok=True)
        reason = f": {message}" if message and state != "running" else ""
        verb = "is" if submission.is_active else "has"
        append_event(submission.folder, f"the run {verb} {state}{reason}")
        print(
            escape_control_characters(f"run {submission.folder} {verb} {state}{reason}"), flush=True
        )
