"""Make the SuperLink look for expired tasks at most once a second.

Flower looks during almost every request, with two statements that lock its database for writing.
This module uses undocumented parts of Flower (docs/contributing/design/private-apis.md).
"""

from math import inf
from time import monotonic

_EXPIRY_SECONDS = 1.0


def patch_task_expiry() -> None:
    """Make the SuperLink look for expired tasks at most once a second.

    Flower looks during almost every request, with two statements that lock its database for
    writing. With the patch, a task without heartbeats ends up to a second later.
    """
    from flwr.supercore.corestate.sql_corestate import SqlCoreState

    expire_tasks = SqlCoreState._cleanup_expired_task_tokens
    due_at = -inf

    def expire_tasks_if_due(self: SqlCoreState) -> None:
        nonlocal due_at
        if monotonic() >= due_at:
            due_at = monotonic() + _EXPIRY_SECONDS
            expire_tasks(self)

    SqlCoreState._cleanup_expired_task_tokens = expire_tasks_if_due
