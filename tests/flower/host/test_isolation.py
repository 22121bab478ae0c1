"""Ray in the environment of a run contacts nobody. No test here starts it, or sends anything."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from fedlocal.flower.host.isolation import build_isolated_env

pytestmark = pytest.mark.extended

# What Ray's dashboard process does first; prints the number of its requests.
ASKS = """
import os
from unittest.mock import patch
from ray._common.usage import usage_lib

with patch("requests.get") as get, patch("socket.socket", side_effect=AssertionError):
    usage_lib.get_cluster_config_to_report(os.path.expanduser("~/ray_bootstrap_config.yaml"))
print(get.call_count)
"""

ADDRESS = """
from unittest.mock import patch
from ray._private import services

with patch.object(services, "node_ip_address_from_perspective", return_value="outside"):
    print(services.get_node_ip_address())
"""

# A worker of Ray does this before it creates an actor that has reserved no GPU.
VISIBLE_GPUS = """
import os
from unittest.mock import patch
from ray._private import utils

with patch("ray.get_runtime_context") as context:
    context().get_accelerator_ids.return_value = {"GPU": []}
    utils.set_visible_accelerator_ids()
print(repr(os.environ["CUDA_VISIBLE_DEVICES"]))
"""


def printed(program, home, name="program.py"):
    path = home / "programs" / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(program)
    command, env = [sys.executable, "-u", path], build_isolated_env(home)
    return subprocess.check_output(command, env=env, stderr=subprocess.STDOUT, text=True).strip()


def test_rays_dashboard_asks_no_cloud(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "user"))
    assert printed(ASKS, tmp_path, "ray/dashboard/dashboard.py") == "0"
    assert printed(ASKS, tmp_path) != "0"


def test_ray_stays_on_loopback(tmp_path, monkeypatch):
    monkeypatch.setenv("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "1")
    assert printed(ADDRESS, tmp_path) == "127.0.0.1"


def test_an_actor_without_a_share_sees_no_gpu(tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1")
    assert printed(VISIBLE_GPUS, tmp_path) == "''"


def test_other_processes_keep_the_users_home(tmp_path):
    program = "import os; print(os.path.expanduser('~'))"
    assert printed(program, tmp_path, "dashboard.py") == str(Path.home())


def test_another_sitecustomize_runs_once(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text("print('run'); OWN = 1")
    monkeypatch.syspath_prepend(tmp_path)
    # As in a run that a run's process starts.
    monkeypatch.syspath_prepend(build_isolated_env(tmp_path)["PYTHONPATH"].split(os.pathsep)[0])
    assert printed("import sitecustomize; print(sitecustomize.OWN)", tmp_path) == "run\n1"
