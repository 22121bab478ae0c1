"""Gossip rules that the sites compute, on test hosts with TLS."""

import pytest
import torch
from safetensors.torch import load_file

from fedlocal.builders.run import build
from fedlocal.jobs.run import run_job
from fedlocal.settings.compose import build_run_metadata, compose
from tests.support.deploy.hosts import LINK, deployed_hosts

pytestmark = [pytest.mark.integration, pytest.mark.slow]

RUNS = {
    name: f"strategy={name} strategy.on_clients=true K=3 rounds=3 device=cpu dtype=float64"
    for name in ("beer", "moniqua", "noloco")
}


def test_the_sites_reach_the_weights_of_the_simulation(place):
    with deployed_hosts(place, has_tables=False) as hosts:
        hosts.start(LINK, "north", "south", "west")
        for name, overrides in RUNS.items():
            code, output = hosts.call("run", "superlink", "--folder", name, *overrides.split())
            assert code == 0 and "every site took part in all 3 rounds" in output
    for name, overrides in RUNS.items():
        composed = compose(f"{overrides} runtime=loop")
        (place / name).mkdir()
        run_job(build(composed.cfg), place / name, build_run_metadata(composed), None)
        simulated = load_file(place / name / "model.safetensors")
        deployed = load_file(place / LINK / name / "model.safetensors")
        torch.testing.assert_close(deployed, simulated, rtol=0, atol=1e-12)
