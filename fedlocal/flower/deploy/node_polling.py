"""Make a SuperNode poll quickly after activity, and back off to Flower's own pauses.

Flower's node sleeps for 3 s between two polls for a message, and for 0.5 s between two looks for
its app's reply. This module uses undocumented parts of Flower
(docs/contributing/design/private-apis.md).
"""

import time
from collections.abc import Callable
from math import inf
from typing import Any

from fedlocal.flower.host.polling import choose_poll_interval

# A poll for a message is a request to the SuperLink, while a reply is in the node's own memory.
_MIN_MESSAGE_SECONDS = 0.2
_MIN_REPLY_SECONDS = 0.02


def patch_node_polling(on_task: Callable[[], None]) -> None:
    """Make the SuperNode poll quickly after activity, and back off to Flower's own pauses.

    Flower's node sleeps for 3 s between two polls for a message, and for 0.5 s between two looks
    for its app's reply. `on_task` is called whenever the node has stored a task.
    """
    from flwr.supernode import start_client_internal

    node: Any = start_client_internal
    pacer = _Pacer(node._pull_and_store_message, node.time.sleep, on_task)
    node._pull_and_store_message = pacer.pull_message
    node.time = pacer


class _Pacer:
    """Stands in for the module `time` in the node's main loop.

    Pauses grow with the time since the last message, so long rounds add no polls.
    """

    def __init__(
        self,
        pull_message: Callable[..., int | None],
        sleep: Callable[[float], None],
        on_task: Callable[[], None],
    ) -> None:
        self._pull_message = pull_message
        self._sleep = sleep
        self._on_task = on_task
        self._has_task = False
        self._received_at = -inf
        self._poll_seconds = 0.0

    def __getattr__(self, name: str) -> Any:
        return getattr(time, name)

    def pull_message(self, *args: Any, **kwargs: Any) -> int | None:
        """Poll the SuperLink; return the run id of a new message, or None."""
        if self._has_task:
            # The reply has just been sent, and the server has yet to read it.
            waited = time.monotonic() - self._received_at
            self._sleep(choose_poll_interval(waited, _MIN_MESSAGE_SECONDS))
        began = time.monotonic()
        run_id = self._pull_message(*args, **kwargs)
        self._poll_seconds = time.monotonic() - began
        self._has_task = run_id is not None
        if self._has_task:
            self._received_at = time.monotonic()
            self._on_task()
        return run_id

    def sleep(self, seconds: float) -> None:
        """Sleep for at most the time that Flower asks for."""
        waited = time.monotonic() - self._received_at
        if self._has_task:
            pause = choose_poll_interval(waited, _MIN_REPLY_SECONDS)
        else:
            pause = choose_poll_interval(waited, _MIN_MESSAGE_SECONDS, self._poll_seconds)
        self._sleep(min(seconds, pause))
