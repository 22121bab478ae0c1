"""The runs that `fedlocal-deploy run` has submitted, stored in the SuperLink's folder.

submitted/ID/         one for each run folder
  submission.json     the run's settings and state
  app/                the Flower app, as it was when the run was submitted
"""

import json
import sys
from dataclasses import asdict, dataclass, field
from functools import cache
from hashlib import sha256
from os import fsencode
from pathlib import Path
from time import time
from typing import Literal

from fedlocal.migrations import FORMAT, read_stored
from fedlocal.utils.files.reading import FileRefused, wrap_parse_errors
from fedlocal.utils.files.writing import OWNER_ONLY_MODE, write_atomically
from fedlocal.utils.text import escape_control_characters

SUBMITTED = "submitted"
SUBMISSION_FILE = "submission.json"

State = Literal["queued", "running", "finished", "stopped", "failed"]


@dataclass
class Submission:
    """The stored settings and state of a run that `fedlocal-deploy run` has queued.

    Each start or restart of the run on Flower is one attempt. While the run is queued or running,
    only the SuperLink's `RunManager` changes this record.

    Attributes:
        folder: Absolute path of the run's folder.
        overrides: Its Hydra overrides.
        directory: The directory that relative paths in the overrides refer to.
        state: The stage of its life cycle.
        message: Why it has failed, or why its last attempt ended.
        run_id: Flower's id of its latest attempt; 0 before the first.
        starts: Number of attempts since the last completed round.
        rounds: Number of completed rounds at the start of the latest attempt.
        resumes: Whether it has failed for lack of sites, and resumes when the SuperLink starts.
        submitted: Time of the submission, in seconds since 1970.
    """

    folder: str
    overrides: list[str]
    directory: str
    state: State = "queued"
    message: str = ""
    run_id: int = 0
    starts: int = 0
    rounds: int = 0
    resumes: bool = False
    submitted: float = field(default_factory=time)

    @property
    def is_active(self) -> bool:
        """True if the run is queued or running."""
        return self.state in ("queued", "running")


def locate_submission(superlink_folder: Path, run_folder: str) -> Path:
    """Return the subfolder of the SuperLink's folder that holds a submitted run's state and code.

    The run is identified by `run_folder`, the absolute path of its output folder.
    """
    return superlink_folder / SUBMITTED / sha256(fsencode(run_folder)).hexdigest()[:16]


def save_submission(superlink_folder: Path, submission: Submission) -> None:
    """Write a submitted run's settings and state to its existing subfolder of `superlink_folder`.

    Only the owner can read the file, because the settings may contain a secret seed.
    """
    text = json.dumps({"format": FORMAT} | asdict(submission), indent=1) + "\n"
    write_atomically(
        locate_submission(superlink_folder, submission.folder) / SUBMISSION_FILE,
        text,
        OWNER_ONLY_MODE,
    )


def load_submission(superlink_folder: Path, run_folder: str) -> Submission | None:
    """Load the settings and state of the submitted run whose output folder is `run_folder`.

    `superlink_folder` is the SuperLink's folder. The result is None if no such run was submitted
    or, with a warning, if its file is invalid.
    """
    return _read_submission(locate_submission(superlink_folder, run_folder) / SUBMISSION_FILE)


def load_submissions(superlink_folder: Path) -> list[Submission]:
    """Load the settings and state of all submitted runs from a SuperLink's folder, oldest first.

    Invalid files are skipped with a warning.
    """
    submissions = filter(
        None, map(_read_submission, (superlink_folder / SUBMITTED).glob(f"*/{SUBMISSION_FILE}"))
    )
    return sorted(submissions, key=lambda one: one.submitted)


def _read_submission(path: Path) -> Submission | None:
    """Read a submission.json; return None if it is missing or, with a warning, invalid."""
    if not path.exists():
        return None
    try:
        with wrap_parse_errors(path, "a submitted run", "submit the run again"):
            return Submission(**read_stored("command", path))
    except FileRefused as error:
        warn_once(str(error))
        return None


@cache
def warn_once(text: str) -> None:
    """Print a warning to stderr, unless this process has printed the same warning before.

    The loop that polls the submitted runs would otherwise repeat it every time.
    """
    print(f"fedlocal-deploy: {escape_control_characters(text)}", file=sys.stderr, flush=True)
