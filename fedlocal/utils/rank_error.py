"""The error of a process that can no longer reach the other processes of its run."""


class RankError(RuntimeError):
    """Raised when another process of a run, a rank or an engine's node, fails or does not reply.

    The command line prints the message without a traceback.
    """
