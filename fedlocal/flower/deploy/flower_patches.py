"""Apply fedlocal's patches to the SuperNode or SuperLink that runs in this process.

Each patch imports its targets itself, and so fails alone if Flower has removed one of them.
"""

import subprocess

from fedlocal.flower.deploy.connection_retries import patch_connection_retries
from fedlocal.flower.deploy.crashed_tasks import patch_crashed_tasks
from fedlocal.flower.deploy.message_download import patch_message_download
from fedlocal.flower.deploy.message_storage import patch_message_storage
from fedlocal.flower.deploy.node_polling import patch_node_polling
from fedlocal.flower.deploy.task_expiry import patch_task_expiry
from fedlocal.flower.deploy.task_signal import signal_task
from fedlocal.flower.deploy.upload_timeouts import patch_upload_timeouts
from fedlocal.flower.host.optional_patches import skip_patch_if_target_is_gone


def patch_supernode(launcher: subprocess.Popen[bytes] | None) -> None:
    """Apply each patch of Flower's SuperNode whose targets exist."""

    def wake_launcher() -> None:
        if launcher is not None and launcher.stdin is not None:
            signal_task(launcher.stdin)

    with skip_patch_if_target_is_gone("failed downloads"):
        patch_message_download()
    with skip_patch_if_target_is_gone("crashed tasks"):
        patch_crashed_tasks()
    with skip_patch_if_target_is_gone("outages behind a proxy"):
        patch_connection_retries()
    with skip_patch_if_target_is_gone("slow uploads"):
        patch_upload_timeouts()
    with skip_patch_if_target_is_gone("quick polls"):
        patch_node_polling(wake_launcher)


def patch_superlink() -> None:
    """Apply the patches of Flower's SuperLink if their targets exist."""
    with skip_patch_if_target_is_gone("fewer locks of the database"):
        # The second is safe only with the first.
        patch_message_storage()
        patch_task_expiry()
