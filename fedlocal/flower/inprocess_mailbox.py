"""Hold the messages and replies of an in-process run, following a SuperLink's rules."""

import time
from copy import copy
from logging import getLogger

from flwr.app import Error, Message, Metadata, RecordDict

from fedlocal.flower.flower_internals import set_id_from_content, set_message_id
from fedlocal.flower.wire_numbers import SUPERLINK_NODE_ID, ErrorCode

log = getLogger("flwr")


class Mailbox:
    """An in-memory stand-in for the SuperLink's message store.

    It tracks each message that the server has sent, and holds the reply until the server pulls it.
    """

    def __init__(self, run_id: int) -> None:
        self._run_id = run_id
        self._sent: dict[str, Metadata] = {}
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
        self._sent[message_id] = copy(message.metadata)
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

    def pull_reply(self, message_id: str) -> Message | None:
        """Return a message's reply, an error if no reply can arrive, or None while pending."""
        answer = self._find_reply(message_id)
        if answer is not None:
            self._sent.pop(message_id, None)
            self._replies.pop(message_id, None)
        return answer

    def _find_reply(self, message_id: str) -> Message | None:
        """Return the stored reply, an error reply if unknown or expired, or None while pending."""
        sent = self._sent.get(message_id)
        reply = self._replies.get(message_id)
        if sent is None or _has_expired(sent):
            error = Error(ErrorCode.MESSAGE_UNAVAILABLE, "The message is unknown or has expired.")
            return _build_error_reply(error, message_id)
        if reply is not None and _has_expired(reply.metadata):
            error = Error(ErrorCode.REPLY_MESSAGE_UNAVAILABLE, "The reply has expired.")
            return _build_error_reply(error, message_id)
        return reply


def _build_error_reply(error: Error, message_id: str) -> Message:
    """Build a Flower reply that carries `error` and answers the message with this id."""
    request = set_message_id(Message(RecordDict(), SUPERLINK_NODE_ID, "system"), message_id)
    return set_id_from_content(Message(error, reply_to=request))


def _has_expired(metadata: Metadata) -> bool:
    """Return whether a message's time to live has passed."""
    return metadata.created_at + metadata.ttl < time.time()
