"""The error for a hook of a user's class whose result a run cannot use."""


class HookError(ValueError):
    """Raised when a method that a user's class overrides returns a result that is invalid.

    The command line prints the message without a traceback.
    """
