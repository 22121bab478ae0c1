"""flower-supernode with a script in place of its connection to a SuperLink.

The node gets one message from each of three runs. For the first, the call in $FAILING raises
$FAILURE, or else the app crashes. The node exits with code 0 once it has sent the replies to the
other two, and an error for a crash.
"""

import os
import sys
import time
from contextlib import nullcontext
from hashlib import sha256
from pathlib import Path

from flwr.app import ConfigRecord, Message, RecordDict
from flwr.app.message import remove_content_from_message
from flwr.cli.config_utils import get_fab_metadata
from flwr.supercore.fab import Fab
from flwr.supercore.inflatable.inflatable_object import get_all_nested_objects, get_object_tree
from flwr.supercore.run import Run, RunNotRunningException
from flwr.supernode import start_client_internal
from flwr.supernode.cli import flower_supernode

from fedlocal.flower.host.flower_internals import use_server_identity

NODE = 9
APP = Path("app.fab")
FAILURES = {"ended": RunNotRunningException, "error": RuntimeError}
waiting, objects, sent = [1, 2], {}, []


def receive():
    if not waiting:
        return None
    with use_server_identity(run := waiting.pop(0)):
        message = Message(RecordDict({"run": ConfigRecord({"id": run})}), NODE, "query")
    message.metadata.__dict__["_message_id"] = message.object_id
    objects.update(get_all_nested_objects(message))
    return remove_content_from_message(message), get_object_tree(message)


def send(reply, tree, seconds):
    sent.append((reply.metadata.run_id, reply.has_error()))
    if reply.metadata.run_id == 2:
        waiting.append(3)
    if reply.metadata.run_id == 3:
        crashes = [(1, True)] * (os.environ["FAILING"] == "app")
        sys.exit(sent != [*crashes, (2, False), (3, False)])
    return set(), ""


def get_run(run_id):
    run = Run.create_empty(run_id)
    run.fab_hash, run.series_id = sha256(APP.read_bytes()).hexdigest(), run_id
    run.fab_id, run.fab_version = get_fab_metadata(APP.read_bytes())
    return run


def get_app(digest, run):
    return Fab(digest, APP.read_bytes(), {})


def fail(call, run):
    if run == 1 and call == os.environ["FAILING"]:
        # While a SuperLink is away, a ClientApp has time to start.
        time.sleep(5)
        raise FAILURES[os.environ["FAILURE"]]


def pull(run, name):
    fail("pull", run)
    return objects[name].deflate()


def confirm(run, name):
    fail("confirm", run)


if __name__ == "__main__":
    calls = NODE, receive, send, get_run, get_app, pull, lambda *_: None, confirm
    start_client_internal._init_connection = lambda **_: nullcontext(calls)
    flower_supernode()
