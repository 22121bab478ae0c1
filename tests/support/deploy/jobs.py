"""Jobs for deployments, and their comparison with a simulation."""

import json

from fedlocal.builders.run import build
from fedlocal.jobs.run import run_job
from fedlocal.settings.compose import build_run_metadata, compose

DIGITS = "strategy=vrl_sgd K=3 H=3 partition=label_blocks model.hidden=[8] device=cpu"
TABLES = "dataset=on_nodes dataset.columns=columns.json K=3 H=2 model.hidden=[3] device=cpu"


def summary(folder):
    return json.loads((folder / "summary.json").read_text())


def assert_bits_of_simulation(folder, overrides):
    """Each node trains one client, as `runtime=loop` does."""
    composed, here = compose(f"{overrides} runtime=loop"), folder.with_name("simulated")
    here.mkdir()
    run_job(build(composed.cfg), here, build_run_metadata(composed), None)
    assert summary(folder)["params_sha256"] == summary(here)["params_sha256"]
