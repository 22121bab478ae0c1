"""`doctor` and `status` notice a service that was not restarted after an upgrade."""

import os
import subprocess
import sys
from types import SimpleNamespace

import psutil
import pytest

from fedlocal import __version__
from fedlocal.flower.deploy import status
from fedlocal.flower.deploy.status import (
    find_supernode,
    format_restart_advice,
    format_superlink_status,
    read_superlink_status,
)
from fedlocal.utils.files.folder_lock import lock_folder
from fedlocal.utils.files.run_layout import LOCK
from fedlocal.utils.source_code import get_version_with_source_hash
from tests.support.deploy.commands import called, findings, served

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("version", ["0.7.0+3f2a9c41d07e", f"{__version__}+3f2a9c41d07e"])
@pytest.mark.parametrize(("machine", "lock"), [("nodes/0", ""), ("superlink", "submitted")])
def test_a_service_with_other_code_needs_a_restart(
    deployment, superlink_like, capsys, machine, lock, version
):
    def read_status():
        if machine == "superlink":
            return "\n".join(
                format_superlink_status(
                    read_superlink_status(folder, SimpleNamespace(list_online_keys=list))
                )
            )
        return called(capsys, "status", folder)[1]

    folder = deployment / machine
    (folder / lock).mkdir(exist_ok=True)
    owner = f"process 1 on host (fedlocal {version})"
    advice = (
        f"still runs fedlocal {version}, and fedlocal {get_version_with_source_hash()}"
        " is installed; restart"
    )
    with served(deployment, superlink_like):
        # A killed service leaves its file behind.
        (folder / lock / LOCK).write_text(owner)
        assert "service" not in findings(folder)
        with lock_folder(folder / lock):
            assert findings(folder)["service"].ok and "restart" not in read_status()
            (folder / lock / LOCK).write_text(owner)
            for examined in (folder, deployment):
                (failure,) = (one for one in findings(examined).values() if not one.ok)
                assert advice in failure.text
            assert advice in read_status()


def test_a_node_without_a_lock_is_found_by_its_process(deployment, tmp_path, capsys, monkeypatch):
    node = deployment / "nodes/0"
    source = tmp_path / "version.py"
    source.touch()
    monkeypatch.setattr(status, "list_source_files", lambda: [source])
    command = [sys.executable, "-S", "-c", "print(flush=True); open(0).read()", "flower-supernode"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, env={"FLWR_HOME": str(node / "flwr")}, **pipes) as process:
        process.stdout.readline()
        started = psutil.Process(process.pid).create_time()
        assert find_supernode(deployment / "nodes/1") is None
        os.utime(source, (0, started - 9))
        assert not format_restart_advice(find_supernode(node))
        os.utime(source, (0, started + 9))
        output = called(capsys, "status", node)[1]
        assert "SuperNode is running" in output and "still runs an earlier installation" in output
    assert find_supernode(node) is None
