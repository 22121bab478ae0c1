"""Make a SuperNode download a whole message before it creates the task that answers it.

Flower creates the task first. If the download then fails, as it does when the run ends or the
SuperLink restarts, that task remains. It either waits for content that never arrives, or gives a
reply that the node takes for the reply to its next message, so that all later replies are one
message late. This module uses undocumented parts of Flower
(docs/contributing/design/private-apis.md).
"""

import sys
from collections.abc import Callable
from functools import partial
from typing import Any

# First pause before asking again for an object that the server is still storing. Flower's is 1 s.
_BACKOFF_SECONDS = 0.2


def patch_message_download() -> None:
    """Make the SuperNode download a whole message before it creates the task that answers it.

    Flower creates the task first. If the download then fails, as it does when the run ends or the
    SuperLink restarts, that task remains. It either waits for content that never arrives, or gives
    a reply that the node takes for the reply to its next message, so that all later replies are one
    message late. With the patch, a failed download is printed, and counts as no message.
    """
    from flwr.supercore.inflatable.inflatable_object import iterate_object_tree
    from flwr.supercore.inflatable.inflatable_utils import pull_objects
    from flwr.supernode import start_client_internal

    store = start_client_internal._pull_and_store_message

    def download_and_store(
        *,
        receive: Callable[[], Any],
        pull_object: Callable[[int, str], bytes],
        confirm_message_received: Callable[[int, str], None],
        **kwargs: Any,
    ) -> int | None:
        contents: dict[str, bytes] = {}

        def receive_whole() -> Any:
            if (received := receive()) is None:
                return None
            # A message without its content, and the tree of the objects that make up the content.
            message, tree = received
            run = message.metadata.run_id
            message_id = message.metadata.message_id
            objects = [*dict.fromkeys(part.object_id for part in iterate_object_tree(tree))]
            try:
                try:
                    pull = partial(pull_object, run)
                    contents.update(pull_objects(objects, pull, initial_backoff=_BACKOFF_SECONDS))
                finally:
                    # An unconfirmed message would come again, in place of all later ones.
                    confirm_message_received(run, message_id)
            # The end of the run is not an `Exception`; Flower catches and reports it.
            except Exception as error:
                text = f"failed to receive message {message_id}: {error}"
                print(text, file=sys.stderr, flush=True)
                return None
            return received

        try:
            return store(
                receive=receive_whole,
                pull_object=lambda _, object_id: contents[object_id],
                confirm_message_received=lambda *_: None,
                **kwargs,
            )
        finally:
            # Flower's threads may keep the callbacks until the next garbage collection.
            contents.clear()

    start_client_internal._pull_and_store_message = download_and_store
