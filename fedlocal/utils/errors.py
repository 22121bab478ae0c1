"""The error for an invalid result of a user's hook, and the causes of any error."""


class HookError(ValueError):
    """Raised when a method that a user's class overrides returns a result that is invalid.

    The command line prints the message without a traceback.
    """


def list_causes(error: BaseException) -> list[BaseException]:
    """Return an error followed by its chain of `__cause__` errors, stopping at any cycle."""
    causes = [error]
    while (earlier := causes[-1].__cause__) is not None and earlier not in causes:
        causes.append(earlier)
    return causes
