"""The error for a hook that breaks a rule of `fedlocal.Method`."""

from fedlocal.utils.checks import HookError


class MethodError(HookError):
    """A mistake in a user's `fedlocal.Method`; the CLI prints the message without a traceback.

    Attributes:
        is_located: Whether the message already names the hook, the client and the round.
    """

    is_located = False
