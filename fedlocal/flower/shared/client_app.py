"""The ClientApp of a shared engine, which calls fedlocal's ClientApp with the current job."""

from functools import cache
from time import sleep

from flwr.app import Context, Error, Message, RecordDict
from flwr.clientapp import ClientApp

# Before `ProcessState` takes the snapshot that tells the libraries from the user's modules.
import fedlocal.flower.node.handlers  # noqa: F401
from fedlocal.flower.client_app import app as job_app
from fedlocal.flower.engine.shared import RELEASE_ACTION, JobFolder
from fedlocal.flower.host.flower_internals import ErrorCode
from fedlocal.flower.node.build import clear_node_caches
from fedlocal.flower.shared.process_state import ProcessState
from fedlocal.settings.errors import describe_user_code_error

# Seconds between two checks for the other actors.
_POLL_SECONDS = 0.01

app = ClientApp()
# One state per process, created at its first message.
_get_process = cache(ProcessState)


@app.query()
@app.train()
@app.evaluate()
def answer(message: Message, context: Context) -> Message:
    """Answer a message of the current job."""
    folder = JobFolder.from_context(context)
    process = _get_process(folder)
    if (job := process.job) is None:
        job = process.enter_job()
        folder.add_actor()
    job_context = job.create_context(context, context.state)
    try:
        reply = job_app(message, job_context)
    except Exception as error:
        # Flower's own report has neither the error's type nor the user's line at its end.
        reason = describe_user_code_error(error) or f"{type(error).__name__}: {error}"
        failure = Error(ErrorCode.CLIENT_APP_RAISED_EXCEPTION, " ".join(reason.split()))
        return Message(failure, reply_to=message)
    context.state = job_context.state
    return reply


@app.query(RELEASE_ACTION)
def release(message: Message, context: Context) -> Message:
    """Discard the state of the node, and that of the actor which happens to serve it."""
    context.state = RecordDict()
    folder = JobFolder.from_context(context)
    process = _get_process(folder)
    if process.job is not None:
        clear_node_caches()
        process.leave_job()
        folder.remove_actor()
    # Any actor may serve any node. While this one waits, the other messages reach the others.
    while folder.has_actors():
        sleep(_POLL_SECONDS)
    return Message(RecordDict(), reply_to=message)
