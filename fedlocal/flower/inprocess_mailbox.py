"""Hold the messages and replies of an in-process run, following a SuperLink's rules."""

import time
from collections.abc import Iterable
from logging import getLogger

from flwr.app import Message, Metadata

from fedlocal.flower.wire_numbers import SUPERLINK_NODE_ID

log = getLogger("flwr")


class Mailbox:
    """An in-memory stand-in for the SuperLink's message store.

    It tracks each message that the server has sent, and holds the reply until the server pulls it.
    """

    def __init__(self, run_id: int) -> None:
        self._run_id = run_id
        self._sent = set[str]()
        self._replies: dict[str, Message] = {}

    def check_message(self, message: Message) -> None:
        """Raise ValueError for an instruction that a SuperLink would refuse."""
        metadata = message.metadata
        problem = ""
        if metadata.run_id != self._run_id:
            problem = f"its run is {metadata.run_id}, but the current run is {self._run_id}"
        elif metadata.reply_to_message_id or metadata.src_node_id != SUPERLINK_NODE_ID:
            problem = "it is a reply; a ServerApp sends Message(content, node_id, message_type)"
        elif _has_expired(metadata):
            problem = f"it has expired, with a ttl of {metadata.ttl:g} s"
        if problem:
            raise ValueError(f"cannot push a message: {problem}")

    def register_message(self, message: Message) -> bool:
        """Record a sent message; return False if this message is in transit already."""
        message_id = message.metadata.message_id
        if message_id in self._sent:
            return False
        self._sent.add(message_id)
        return True

    def store_reply(self, reply: Message) -> None:
        """Store a reply; log and drop a reply that is late, duplicated, or answers no message."""
        request_id = reply.metadata.reply_to_message_id
        if request_id not in self._sent:
            log.error("Dropped the reply %s: it answers no pending message", reply.metadata)
        elif request_id in self._replies:
            log.error("Dropped the reply %s: the message has been answered", reply.metadata)
        else:
            self._replies[request_id] = reply

    def pull_replies(self, message_ids: Iterable[str] | None) -> list[Message]:
        """Remove and return the unexpired replies to these messages; to all for None."""
        ids = [*self._replies] if message_ids is None else message_ids
        replies = [reply for one in ids if (reply := self._replies.pop(one, None)) is not None]
        self._sent.difference_update(reply.metadata.reply_to_message_id for reply in replies)
        return [reply for reply in replies if not _has_expired(reply.metadata)]


def _has_expired(metadata: Metadata) -> bool:
    """Return whether a message's time to live has passed."""
    return metadata.created_at + metadata.ttl < time.time()
