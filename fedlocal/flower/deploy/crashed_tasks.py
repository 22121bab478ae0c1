"""Make a SuperNode answer with an error if the process of its task has ended without a reply.

Flower sends nothing, so the server would wait until its timeout. A message that the process has not
read would also stay, and be given to the next task. This module uses undocumented parts of Flower
(docs/contributing/design/private-apis.md).
"""

from collections.abc import Callable
from typing import Any

from fedlocal.flower.host.wire_numbers import ErrorCode


def patch_crashed_tasks() -> None:
    """Make the SuperNode answer with an error if the process of its task ends without a reply.

    Flower sends nothing, so the server would wait until its timeout. A message that the process has
    not read would also stay, and be given to the next task. A node handles one message at a time.
    """
    from flwr.app import Error, Message
    from flwr.supernode import start_client_internal

    node: Any = start_client_internal
    pull = node._pull_and_store_message
    push = node._push_messages
    insert = node._insert_message
    unanswered = list[Message]()

    def pull_and_remember(*, receive: Callable[[], Any], **options: Any) -> int | None:
        def receive_and_remember() -> Any:
            received = receive()
            is_request = received and not received[0].metadata.reply_to_message_id
            unanswered[:] = received[:1] if is_request else ()
            return received

        return pull(receive=receive_and_remember, **options)

    def push_reply_or_error(*, send: Callable[..., Any], **options: Any) -> None:
        def send_and_forget(*arguments: Any) -> Any:
            unanswered.clear()
            return send(*arguments)

        push(send=send_and_forget, **options)
        for request in unanswered:
            error = Error(ErrorCode.UNKNOWN, "ClientApp stopped responding.")
            reply = Message(error, reply_to=request)
            options["state"].record_message_processing_end(request.metadata.message_id)
            insert(reply, request, options["state"], options["object_store"])
            push(send=send, **options)

    node._pull_and_store_message = pull_and_remember
    node._push_messages = push_reply_or_error
