"""Numeric codes in Flower's messages for which `flwr.app` has no names."""

# Sender of instructions, and receiver of replies.
SUPERLINK_NODE_ID = 1


class ErrorCode:
    """Flower's numeric codes for why a message failed, as found in `message.error.code`."""

    UNKNOWN = 0
    LOAD_CLIENT_APP_EXCEPTION = 1
    CLIENT_APP_RAISED_EXCEPTION = 2
    NODE_UNAVAILABLE = 5
