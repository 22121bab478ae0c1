"""Apply fedlocal's patches to the SuperNode or SuperLink that runs in this process.

Each patch has its own module, whose import fails if Flower has removed a name that it needs.
"""

import subprocess

from fedlocal.flower.deploy.task_signal import signal_task
from fedlocal.flower.host.optional_patches import skip_patch_if_target_is_gone


def patch_supernode(launcher: subprocess.Popen[bytes] | None) -> None:
    """Apply each patch of Flower's SuperNode whose targets exist."""

    def wake_launcher() -> None:
        if launcher is not None and launcher.stdin is not None:
            signal_task(launcher.stdin)

    with skip_patch_if_target_is_gone("failed downloads"):
        from fedlocal.flower.deploy.message_download import patch_message_download

        patch_message_download()
    with skip_patch_if_target_is_gone("crashed tasks"):
        from fedlocal.flower.deploy.crashed_tasks import patch_crashed_tasks

        patch_crashed_tasks()
    with skip_patch_if_target_is_gone("outages behind a proxy"):
        from fedlocal.flower.deploy.connection_retries import patch_connection_retries

        patch_connection_retries()
    with skip_patch_if_target_is_gone("slow uploads"):
        from fedlocal.flower.deploy.upload_timeouts import patch_upload_timeouts

        patch_upload_timeouts()
    with skip_patch_if_target_is_gone("quick polls"):
        from fedlocal.flower.deploy.node_polling import patch_node_polling

        patch_node_polling(wake_launcher)


def patch_superlink() -> None:
    """Apply the patches of Flower's SuperLink if their targets exist."""
    with skip_patch_if_target_is_gone("fewer locks of the database"):
        from fedlocal.flower.deploy.message_storage import patch_message_storage
        from fedlocal.flower.deploy.task_expiry import patch_task_expiry

        # The second is safe only with the first.
        patch_message_storage()
        patch_task_expiry()
