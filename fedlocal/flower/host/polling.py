"""The pause between two polls, which is short after activity. This module has no imports."""

# Flower's own pause, at an idle node and in a server that waits for replies.
MAX_POLL_SECONDS = 3.0
# A poll notices an event late by at most this fraction of the time waited for it.
_DELAY_FRACTION = 0.1
# A busy SuperLink answers slowly, and more polls would slow it further.
_PAUSE_PER_POLL_TIME = 5.0
# A single slow answer, as during a lock of its database, must not delay the round for long.
_MAX_BUSY_SECONDS = 0.5


def choose_poll_interval(
    waited_seconds: float, min_seconds: float, poll_seconds: float = 0.0
) -> float:
    """Return the seconds until the next poll.

    Args:
        waited_seconds: The time since the last activity.
        min_seconds: The shortest pause.
        poll_seconds: The duration of the last poll, if it found nothing.
    """
    busy_seconds = min(_MAX_BUSY_SECONDS, _PAUSE_PER_POLL_TIME * poll_seconds)
    pause = max(min_seconds, _DELAY_FRACTION * waited_seconds, busy_seconds)
    return min(MAX_POLL_SECONDS, pause)
