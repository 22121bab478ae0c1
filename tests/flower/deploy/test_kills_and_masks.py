"""The smallest real deployments with a kill, and with site rules and secure aggregation.

They run on loopback with TLS, and need neither root nor network namespaces. The slow tests in
`test_unattended.py` and `test_sites_in_control.py` cover more faults, on separate hosts.
"""

import json

import pytest
import torch
from safetensors.torch import load_file

from fedlocal.flower.deploy.allow.rules import compute_app_hash
from fedlocal.flower.deploy.machine_settings import get_default_node_folders
from fedlocal.flower.deploy.manager import manage_runs_in_background
from fedlocal.flower.deploy.status import read_latest_metrics
from fedlocal.flower.deploy.submissions import load_submission
from tests.support.deploy.commands import called
from tests.support.deploy.hosts import until
from tests.support.deploy.jobs import assert_bits_of_simulation, summary
from tests.support.deploy.loopback import LocalDeployment
from tests.support.deploy.rules import set_rules
from tests.support.flower.lab import NAMES, Lab

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore:`verify=<str>`")]


def submit_run(capsys, superlink, folder, overrides):
    words = "run", superlink, "--detach", "--folder", folder, *overrides.split()
    code, output = called(capsys, *words)
    assert code == 0, output


def await_run(deployment, folder, rounds=float("inf")):
    """Return a run's submission when the run has ended, or has completed so many rounds."""

    def load():
        return load_submission(deployment.folder / "superlink", str(folder))

    def is_reached():
        deployment.revive_nodes()
        return not load().is_active or int(read_latest_metrics(folder).get("round", 0)) >= rounds

    until(is_reached)
    return load()


def test_a_run_resumes_by_itself_after_the_superlink_and_its_node_are_killed(place, capsys):
    # The node keeps the drift corrections, so a lost or repeated round changes the model.
    overrides = "strategy=vrl_sgd dataset=synthetic model=logistic K=2 H=3 rounds=4 device=cpu"
    superlink, folder = place / "d/superlink", place / "run"
    deployment = LocalDeployment(
        place / "d", node_configs=[get_default_node_folders(place / "d/nodes/0")]
    )
    with deployment:
        with manage_runs_in_background(superlink):
            submit_run(capsys, superlink, folder, overrides)
            submission = await_run(deployment, folder, rounds=2)
        deployment.stop_superlink()
        deployment.stop_node(0)
    assert submission.state == "running" and not (folder / "summary.json").exists(), submission
    # With its wall time, which would differ if the run started again from the beginning.
    first_row = (folder / "metrics.csv").read_text().splitlines()[1]

    with deployment, manage_runs_in_background(superlink):
        resumed = await_run(deployment, folder)
    assert resumed.state == "finished" and resumed.run_id != submission.run_id, resumed
    assert (folder / "metrics.csv").read_text().splitlines()[1] == first_row
    assert_bits_of_simulation(folder, overrides)


@pytest.mark.slow  # CI's demo has rules and masks too
def test_sites_that_require_masks_refuse_a_plain_run_and_train_in_a_secure_run(place, capsys):
    (lab := Lab(place)).pin_keys()
    sites = [place / name for name in NAMES]
    for site in sites:
        set_rules(site, f'apps = ["{compute_app_hash(None)}"]\nsecure_aggregation = true')
    configs = [lab.configs[site.name] | get_default_node_folders(site) for site in sites]
    deployment = LocalDeployment(place / "deployment", node_configs=configs, node_folders=sites)
    superlink = deployment.folder / "superlink"
    plain = "strategy=scaffold H=2 rounds=2 batch_size=8 dtype=float32 device=cpu"
    secure = f"{plain} runtime.secure_aggregation=true"

    def run(name, overrides):
        submit_run(capsys, superlink, place / name, f"{lab.data} {lab.model} {overrides}")
        return await_run(deployment, place / name)

    with deployment, manage_runs_in_background(superlink):
        masked = run("masked", secure)
        assert masked.state == "finished", masked
        refused = run("plain", plain)
        assert refused.state == "failed" and "allow.secure_aggregation" in refused.message

    (twin := Lab(place / "twin")).pin_keys()
    twin.run(secure)
    assert summary(place / "masked")["params_sha256"] == twin.summary()["params_sha256"]
    twin.folder = twin.home / "plain"
    twin.run(f"{plain} batch_order=round")
    expected = load_file(twin.folder / "model.safetensors")
    for site in sites:
        assert json.loads((site / "audit.jsonl").read_text().splitlines()[0])["refusal"] is None
        model = load_file(site / "models/masked/model.safetensors")
        torch.testing.assert_close(model, expected, rtol=0, atol=1e-6)
