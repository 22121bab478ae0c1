"""Real processes that die in the middle of a round, and a link that is cut."""

import re
import time

import pytest
from safetensors.torch import load_file

from fedlocal import read_rows
from fedlocal.builders.run import build
from fedlocal.flower.host.app_bundle import CLIENT_APP, SERVER_APP, write_app
from fedlocal.jobs.run import run_job
from fedlocal.settings.compose import build_run_metadata, compose
from tests.support.deploy.loopback import LocalDeployment

# Drift correction: a round that is counted twice, or half, would show in the sum of drifts.
OVERRIDES = (
    "strategy=vrl_sgd K=2 H=3 rounds=7 dtype=float64 partition=label_blocks model.hidden=[8]"
    " device=cpu"
)


# Real machines that die and come back: one to three minutes each, most of it spent waiting. What a
# lost machine means is tested on nodes in this process, in test_nodes_faults.py.
@pytest.mark.integration
@pytest.mark.slow
def test_a_killed_node_and_a_killed_superlink_cost_nothing_but_time(tmp_path):
    there = tmp_path / "there"
    config = {"overrides": OVERRIDES, "folder": str(there), "sweep": ""}
    app = write_app(tmp_path / "app", "faults", SERVER_APP, CLIENT_APP, config)
    with LocalDeployment(tmp_path / "keys", 2, folders(tmp_path)) as deployment:
        lines = deployment.run(app)
        for line in lines:
            print(line)
            if line.startswith("round 2/7"):
                deployment.stop_node(1)
                deployment.expire_node(1)
                deployment.start_node(1)
                # It comes back as itself.
                assert len({*re.findall(r"SuperNode ID: (\d+)", deployment.logs(1))}) == 1
            if line.startswith("round 4/7"):
                break
        deployment.stop_superlink()
        lines.close()
        deployment.start_superlink()
        assert [row["round"] for row in read_rows(there)][:4] == [1, 2, 3, 4]
        for line in deployment.run(app):
            print(line)

    assert_same_run(there, tmp_path)


@pytest.mark.integration
@pytest.mark.slow
def test_a_link_that_is_cut_for_a_minute_costs_nothing_but_time(tmp_path):
    there = tmp_path / "there"
    config = {"overrides": OVERRIDES, "folder": str(there), "sweep": ""}
    app = write_app(tmp_path / "app", "faults", SERVER_APP, CLIENT_APP, config)
    with LocalDeployment(tmp_path / "keys", 2, folders(tmp_path)) as deployment:
        # Everything between the nodes and the SuperLink passes through the proxy.
        (proxy,) = deployment.find_processes("proxy_server")
        for line in deployment.run(app):
            print(line)
            if line.startswith("round 2/7"):
                proxy.suspend()
                time.sleep(70)
                proxy.resume()
                # A SuperNode ends if the link was cut while it connected.
                for _ in range(20):
                    time.sleep(1)
                    deployment.revive_nodes()
    assert_same_run(there, tmp_path)


@pytest.mark.integration
@pytest.mark.slow
def test_with_min_nodes_a_node_that_never_comes_back_is_left_out(tmp_path):
    overrides = OVERRIDES.replace("vrl_sgd", "local_sgd").replace("rounds=7", "rounds=4")
    overrides += " runtime=flower runtime.min_nodes=1"
    config = {"overrides": overrides, "folder": str(tmp_path / "run"), "sweep": ""}
    app = write_app(tmp_path / "app", "faults", SERVER_APP, CLIENT_APP, config)
    seen = []
    with LocalDeployment(tmp_path / "keys", 2, folders(tmp_path)) as deployment:
        for line in deployment.run(app):
            seen.append(line)
            if line.startswith("round 1/4"):
                deployment.stop_node(1)
                deployment.expire_node(1)
    rows = read_rows(tmp_path / "run")
    assert len(rows) == 4 and rows[0]["answered"] == 2 and rows[-1]["answered"] == 1
    # An absent client's bytes are not counted.
    sent = [row["uplink_bytes"] for row in rows]
    assert sent[3] - sent[2] == sent[0] // 2
    assert any("site 1 is absent" in line for line in seen)


def folders(tmp_path):
    """Folders of each node's process and of what it keeps."""
    return [{"worker": str(tmp_path / f"w{i}"), "state": str(tmp_path / f"s{i}")} for i in range(2)]


def assert_same_run(there, tmp_path):
    """Compare a run on nodes with the same one in this process."""
    here = tmp_path / "here"
    here.mkdir()
    composed = compose(OVERRIDES)
    run_job(build(composed.cfg), here, build_run_metadata(composed), None)
    weights = [load_file(folder / "model.safetensors") for folder in (here, there)]
    for key, value in weights[0].items():
        assert float((weights[1][key] - value).abs().max()) < 1e-12
    for ours, theirs in zip(read_rows(there), read_rows(here), strict=True):
        counted = ("round", "local_steps", "answered", "uplink_bytes", "downlink_bytes")
        assert [ours[key] for key in counted] == [theirs[key] for key in counted]
