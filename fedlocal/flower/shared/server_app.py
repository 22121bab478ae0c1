"""The ServerApp of a shared engine, which calls fedlocal's ServerApp for one job after another."""

from collections.abc import Iterable, Iterator
from time import monotonic, sleep
from typing import Any, cast

from flwr.app import Context, Message, RecordDict
from flwr.serverapp import Grid, ServerApp

from fedlocal.flower.app_bundle import announce_pause
from fedlocal.flower.polling import choose_poll_interval
from fedlocal.flower.server_app import app as job_app
from fedlocal.flower.shared.job_folder import OBSTACLE, RELEASE_ACTION, JobFolder
from fedlocal.flower.shared.process_state import ProcessState
from fedlocal.utils.escaping import escape_control_characters

# Shortest pause in seconds between two polls for a job or for replies.
_POLL_SECONDS = 0.01
# Seconds to wait for work that a job has abandoned; a new engine takes about as long.
_ABANDONED_WORK_SECONDS = 15.0
# Seconds in which the actors must release a job, which includes an import of the user's files.
_RELEASE_SECONDS = 60.0

app = ServerApp()


class _RecordingGrid:
    """A view of Flower's grid for one job, which records whether the nodes answer.

    Attributes:
        unanswered: The ids of the messages that await a reply.
        has_errors: Whether a message has expired, or its actor has raised an exception or died.
    """

    def __init__(self, grid: Grid) -> None:
        self._grid = grid
        self.unanswered = set[str]()
        self.has_errors = False

    def __getattr__(self, name: str) -> Any:
        """Delegate all other attributes to Flower's grid."""
        return getattr(self._grid, name)

    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        """Send messages, and return their ids."""
        ids = [*self._grid.push_messages(messages)]
        self.unanswered.update(ids)
        return ids

    def pull_messages(self, message_ids: Iterable[str]) -> list[Message]:
        """Return the replies that have arrived."""
        replies = [*self._grid.pull_messages(message_ids)]
        self.has_errors |= any(reply.has_error() for reply in replies)
        self.unanswered.difference_update(reply.metadata.reply_to_message_id for reply in replies)
        return replies

    def await_replies(self, seconds: float) -> Iterator[Message]:
        """Yield the outstanding replies, until the first error or the end of the time."""
        deadline = monotonic() + seconds
        while self.unanswered and not self.has_errors and monotonic() < deadline:
            yield from self.pull_messages([*self.unanswered])
            sleep(_POLL_SECONDS)

    @property
    def is_settled(self) -> bool:
        """Whether every message has a regular reply, so that all actors are alive and idle."""
        return not self.unanswered and not self.has_errors


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Run the jobs that the command submits, until a job fails or leaves the engine unusable."""
    folder = JobFolder.from_context(context)
    process = ProcessState()
    while True:
        _await_job(folder)
        job = folder.read_job()
        job_grid = _RecordingGrid(grid)
        process.enter_job(job)
        job_app(cast("Grid", job_grid), job.create_context(context, RecordDict()))
        # An asynchronous run ends while nodes still train.
        for _ in job_grid.await_replies(_ABANDONED_WORK_SECONDS):
            pass
        folder.complete_job()
        if obstacle := _release_job(job_grid, process):
            notice = f"WARNING: the next job gets a new engine, because {obstacle}"
            print(escape_control_characters(notice), flush=True)
            return
        announce_pause()


def _await_job(folder: JobFolder) -> None:
    """Wait until the command submits a job."""
    began = monotonic()
    while not folder.has_job():
        sleep(choose_poll_interval(monotonic() - began, _POLL_SECONDS))


def _release_job(grid: _RecordingGrid, process: ProcessState) -> str:
    """Discard a job's state in all processes; return why that is impossible, or else ""."""
    silence = "a node has failed or has not answered"
    if not grid.is_settled:
        return silence
    nodes = grid.get_node_ids()
    grid.push_messages([Message(RecordDict(), node, f"query.{RELEASE_ACTION}") for node in nodes])
    try:
        process.leave_job()
    except ImportError as error:
        return str(error)
    for reply in grid.await_replies(_RELEASE_SECONDS):
        if reply.has_content() and OBSTACLE in reply.content:
            return str(reply.content.config_records[OBSTACLE][OBSTACLE])
    return "" if grid.is_settled else silence
