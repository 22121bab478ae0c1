"""The ServerApp of a shared engine, which calls fedlocal's ServerApp for one job after another."""

from collections.abc import Iterable
from time import monotonic, sleep
from typing import Any, cast

from flwr.app import Context, Message, RecordDict
from flwr.serverapp import Grid, ServerApp

from fedlocal.flower.engine.shared import RELEASE_ACTION, JobFolder
from fedlocal.flower.host.app_bundle import announce_pause, print_to_launcher
from fedlocal.flower.host.polling import choose_poll_interval
from fedlocal.flower.server_app import app as job_app
from fedlocal.flower.shared.process_state import ProcessState
from fedlocal.settings.errors import ConfigError

# Shortest pause in seconds between two polls for a job or for replies.
_POLL_SECONDS = 0.01
# Seconds to wait for abandoned work, and for the actors to release a job. After a longer wait, a
# new engine would have been ready.
_WAIT_SECONDS = 30.0

app = ServerApp()


class _RecordingGrid:
    """A view of Flower's grid for one job, which records whether the nodes answer."""

    def __init__(self, grid: Grid) -> None:
        self._grid = grid
        self._unanswered = set[str]()
        # An actor has raised an exception or died.
        self._has_errors = False

    def __getattr__(self, name: str) -> Any:
        """Delegate all other attributes to Flower's grid."""
        return getattr(self._grid, name)

    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        """Send messages, and return their ids."""
        ids = [*self._grid.push_messages(messages)]
        self._unanswered.update(ids)
        return ids

    def pull_messages(self, message_ids: Iterable[str]) -> list[Message]:
        """Return the replies that have arrived."""
        replies = [*self._grid.pull_messages(message_ids)]
        self._has_errors |= any(reply.has_error() for reply in replies)
        self._unanswered.difference_update(reply.metadata.reply_to_message_id for reply in replies)
        return replies

    def await_replies(self) -> bool:
        """Wait for the outstanding replies; return whether all actors are alive and idle."""
        deadline = monotonic() + _WAIT_SECONDS
        while self._unanswered and not self._has_errors and monotonic() < deadline:
            sleep(_POLL_SECONDS)
            self.pull_messages([*self._unanswered])
        return not self._unanswered and not self._has_errors


@app.main()
@print_to_launcher()
def main(grid: Grid, context: Context) -> None:
    """Run the jobs that the command submits, until a job fails or leaves the engine unusable.

    It pauses twice after each job, so that the command prepares the next one during the release.
    """
    folder = JobFolder.from_context(context)
    process = ProcessState(folder)
    while True:
        began = monotonic()
        while not folder.has_job():
            sleep(choose_poll_interval(monotonic() - began, _POLL_SECONDS))
        folder.set_obstacle("")
        job = process.enter_job()
        job_grid = _RecordingGrid(grid)
        try:
            job_app(cast("Grid", job_grid), job.create_context(context, RecordDict()))
        except ConfigError as error:
            # The command sees only the name of the class.
            raise ConfigError(str(error)) from error
        # An asynchronous run ends while nodes still train.
        is_idle = job_grid.await_replies()
        folder.complete_job()
        announce_pause()
        if not (is_idle and _release_job(job_grid, process)):
            return
        announce_pause()


def _release_job(grid: _RecordingGrid, process: ProcessState) -> bool:
    """Discard a job's state in all processes; return whether every node has confirmed that."""
    nodes = grid.get_node_ids()
    grid.push_messages([Message(RecordDict(), node, f"query.{RELEASE_ACTION}") for node in nodes])
    process.leave_job()
    return grid.await_replies()
