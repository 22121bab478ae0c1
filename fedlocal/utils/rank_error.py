"""The error of a process that can no longer reach the other processes of its run."""


class RankError(RuntimeError):
    """Raised in a distributed run when another process (rank) has exited or does not reply.

    The command line prints the message without a traceback.
    """
