"""Decide whether a node that the SuperLink refuses should try again.

Flower counts a killed node as connected for up to a minute. Meanwhile it refuses the restarted node
with the same error as an unknown key, and a refused node exits. An admitted node is therefore told
to retry until its old connection has expired for some seconds. If it came back sooner, a run might
not notice its absence, and would keep waiting for the reply of the killed node.
"""

from contextlib import suppress
from math import inf
from pathlib import Path

from fedlocal.flower.deploy.certificates import ssh_to_pem
from fedlocal.flower.deploy.folders import list_public_key_files

# A key that is still refused after this time is in use by another running node.
_WAIT_SECONDS = 65.0
# A node retries within 20 s, so a refusal after this time concerns a new start.
_FORGET_SECONDS = _WAIT_SECONDS + 30.0


class ReconnectionTracker:
    """Tracks the restarted nodes that must wait for their previous connection to expire.

    Flower counts a killed node as connected for up to a minute, and refuses its restart meanwhile.
    The proxy uses this tracker to tell such a node to retry, because a refused node exits.
    """

    def __init__(self, superlink: Path) -> None:
        """Take the admitted keys from the SuperLink's folder, where they may change at any time."""
        self._superlink = superlink
        self._first_refusals: dict[bytes, float] = {}

    def must_wait(self, request: bytes, now: float) -> bool:
        """Return whether an activation request's node must wait for its old connection to end."""
        refusals = self._first_refusals.items()
        return any(key in request and now - first < _WAIT_SECONDS for key, first in refusals)

    def record_answer(self, request: bytes, is_refused: bool, now: float) -> None:
        """Record the SuperLink's answer to a request for activation."""
        if (key := self._find_admitted_key(request)) is None:
            return
        if not is_refused:
            self._first_refusals.pop(key, None)
        elif now - self._first_refusals.get(key, -inf) > _FORGET_SECONDS:
            self._first_refusals[key] = now

    def _find_admitted_key(self, request: bytes) -> bytes | None:
        """Return the admitted public key that an activation request contains, if any."""
        for file in list_public_key_files(self._superlink):
            with suppress(OSError, ValueError):
                if (key := ssh_to_pem(file.read_bytes())) in request:
                    return key
        return None
