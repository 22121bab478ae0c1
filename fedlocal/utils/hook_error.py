"""The error for a hook of a user's class whose result a run cannot use."""


class HookError(ValueError):
    """A hook returned an invalid result; the command prints the message without a traceback."""
