"""Undocumented parts of Flower that several packages need, and the guard of optional patches.

docs/contributing/design/private-apis.md lists them. Importing this module does not import Flower.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from threading import RLock
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from flwr.app import Message


# Flower has one identity per process, so a run in another thread waits for its turn.
_IDENTITY_LOCK = RLock()
_IDENTITY_FIELDS = ("run_id", "task_id", "node_id")

# Sender of instructions, and receiver of replies.
SUPERLINK_NODE_ID = 1


class ErrorCode:
    """Flower's numeric codes for why a message failed, as found in `message.error.code`."""

    UNKNOWN = 0
    LOAD_CLIENT_APP_EXCEPTION = 1
    CLIENT_APP_RAISED_EXCEPTION = 2
    NODE_UNAVAILABLE = 5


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


@contextmanager
def skip_patch_if_target_is_gone(purpose: str) -> Iterator[None]:
    """Print a notice and continue if a block that imports and applies a patch misses a name.

    The patch must look up all its targets before it replaces the first one.
    """
    try:
        yield
    except (ImportError, AttributeError) as error:
        notice = f"this version of Flower runs without fedlocal's patch for {purpose}: {error}"
        print(notice, file=sys.stderr, flush=True)
