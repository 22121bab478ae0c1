"""The error of a process that can no longer reach the other processes of its run."""


class RankError(RuntimeError):
    """Another rank has ended or does not reply. The command prints it without a traceback."""
