"""Parts of Flower that are not documented, in one place (docs/contributing/design/private-apis.md).

Everything else in this folder uses `flwr.app`, `flwr.clientapp`, `flwr.serverapp` and Flower's
commands.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from threading import RLock
from typing import TYPE_CHECKING

from fedlocal.flower.host.wire_numbers import SUPERLINK_NODE_ID

if TYPE_CHECKING:
    from flwr.app import Message

# Flower has one identity per process, so a run in another thread waits for its turn.
_IDENTITY_LOCK = RLock()
_IDENTITY_FIELDS = ("run_id", "task_id", "node_id")


@contextmanager
def use_server_identity(run_id: int) -> Iterator[None]:
    """Make this process act as the ServerApp of a Flower run within the `with` block.

    Flower takes the run id and sender of a new `Message` from its process-wide `TaskIdentity`,
    which this function sets and restores. Blocks may be nested. A ClientApp does not need this,
    because a reply takes these ids from the message that it answers.
    """
    from flwr.supercore.task_identity import TaskIdentity

    def get_field(name: str) -> int | None:
        try:
            return getattr(TaskIdentity, name)
        except RuntimeError:
            # It was never set.
            return None

    def set_identity(*identity: int | None) -> None:
        for name, value in zip(_IDENTITY_FIELDS, identity, strict=True):
            setattr(TaskIdentity, name, value)

    with _IDENTITY_LOCK:
        before = [get_field(name) for name in _IDENTITY_FIELDS]
        try:
            set_identity(run_id, 1, SUPERLINK_NODE_ID)
            yield
        finally:
            set_identity(*before)


def set_id_from_content(message: Message) -> Message:
    """Set the message's id to its content hash, as a deployment does; return the message."""
    return set_message_id(message, message.object_id)


def set_message_id(message: Message, message_id: str) -> Message:
    """Set the message's id; returns the message."""
    message.metadata.__dict__["_message_id"] = message_id
    return message
