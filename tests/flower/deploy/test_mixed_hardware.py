"""A site whose processor rounds differently, on test hosts with TLS."""

import pytest
import torch
from safetensors.torch import load_file

from fedlocal.builders.run import build
from fedlocal.jobs.run import run_job
from fedlocal.settings.compose import build_run_metadata, compose
from tests.support.deploy.hosts import LINK, deployed_hosts

pytestmark = [pytest.mark.integration, pytest.mark.slow]

RUN = "strategy=vrl_sgd K=3 rounds=3 device=cpu model.frozen=[*bias]"


def test_a_site_with_portable_kernels_ends_close_to_the_simulation(place, monkeypatch):
    with deployed_hosts(place, has_tables=False) as hosts:
        hosts.start(LINK, "north", "south")
        hosts.until(lambda: "node west: registered" in hosts.log(LINK))
        with monkeypatch.context() as patch:
            patch.setenv("ATEN_CPU_CAPABILITY", "default")
            hosts.start("west", supervised=False)
        code, output = hosts.call("run", "superlink", "--folder", "1", *RUN.split())
    assert code == 0 and "every site took part in all 3 rounds" in output
    composed, here = compose(f"{RUN} runtime=loop"), place / "simulated"
    here.mkdir()
    run_job(build(composed.cfg), here, build_run_metadata(composed), None)
    models = (load_file(folder / "model.safetensors") for folder in (here, place / LINK / "1"))
    torch.testing.assert_close(*models, rtol=0, atol=1e-5)
