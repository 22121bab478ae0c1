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

from fedlocal.utils.atomic import write_atomically
from fedlocal.utils.escaping import escape_controls
from fedlocal.utils.formats import FORMAT, check_format
from fedlocal.utils.reading import FileRefused, explain_parse_errors, read_json
from fedlocal.utils.secret_files import OWNER_ONLY_MODE

SUBMITTED = "submitted"
SUBMISSION_FILE = "submission.json"

State = Literal["queued", "running", "finished", "stopped", "failed"]


@dataclass
class Submission:
    """A submitted run. While it is active, only the manager changes it.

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


def locate_submission(superlink: Path, folder: str) -> Path:
    """Return the folder that stores the submission of the run in `folder`."""
    return superlink / SUBMITTED / sha256(fsencode(folder)).hexdigest()[:16]


def save_submission(superlink: Path, submission: Submission) -> None:
    """Save a submission in its existing folder, privately: it may contain a secret seed."""
    text = json.dumps({"format": FORMAT} | asdict(submission), indent=1) + "\n"
    write_atomically(
        locate_submission(superlink, submission.folder) / SUBMISSION_FILE, text, OWNER_ONLY_MODE
    )


def load_submission(superlink: Path, folder: str) -> Submission | None:
    """Return the submission of a run folder; None if there is none that can be read."""
    return _read_submission(locate_submission(superlink, folder) / SUBMISSION_FILE)


def load_submissions(superlink: Path) -> list[Submission]:
    """Return the submissions that can be read, the oldest first."""
    submissions = filter(
        None, map(_read_submission, (superlink / SUBMITTED).glob(f"*/{SUBMISSION_FILE}"))
    )
    return sorted(submissions, key=lambda one: one.submitted)


def _read_submission(path: Path) -> Submission | None:
    """Read a submission.json; return None if it is missing or, with a warning, invalid."""
    if not path.exists():
        return None
    try:
        with explain_parse_errors(path, "a submitted run", "submit the run again"):
            content = read_json(path)
            check_format(path, content.pop("format"))
            return Submission(**content)
    except FileRefused as error:
        warn_once(str(error))
        return None


@cache
def warn_once(text: str) -> None:
    """Print a warning once; the manager would otherwise repeat it at every poll."""
    print(f"fedlocal-deploy: {escape_controls(text)}", file=sys.stderr, flush=True)
