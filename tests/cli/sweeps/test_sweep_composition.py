"""Jobs of a sweep are composed as Hydra does, and the first does not wait for the others."""

import pytest
from hydra.types import RunMode
from omegaconf import OmegaConf

from fedlocal.cli.sweeps.sweep import JobLoader
from fedlocal.settings import merging
from fedlocal.settings.composer import compose_run
from fedlocal.settings.hydra_state import initialize_hydra_temporarily
from hydra_plugins.fedlocal_sweeps import LocalLauncher
from tests.support.shortcuts.saved_configs import format_yaml

JOBS = [
    ["seed=0", "lr=0.1", "strategy=fedprox", "strategy.mu=1"],
    ["seed=3", "lr=1", "strategy=fedprox", "strategy.mu=0.5"],
    ["seed=-3", "lr=2.5e-05", "strategy=fedprox", "strategy.mu=1e3"],
    # Not what Hydra takes for numbers, or not as Python does.
    ["seed=007", "lr=1_0", "strategy=fedprox", "strategy.mu=inf"],
    # The last one holds.
    ["lr=1", "lr=2"],
    ["lr=2", "lr=1"],
    ["model.l2=0.5", "model={l2:0.25}"],
    ["model.l2=0.25", "model={l2:0.25}"],
    ["model.l2=0.75", "model={l2:0.25}"],
    ["+own.note=1", "H=1"],
    ["model.hidden=[4,3]", "strategy.lr=${lr}", "K=4"],
]


@pytest.mark.extended
@pytest.mark.parametrize("overrides", [*JOBS, ["clip_norm=1", "~clip_norm=1"], ["~model.l2"]])
def test_values_are_applied_as_hydra_applies_them(overrides):
    overrides = [*overrides, "stop_at_steps=false", "hydra.job.env_copy=[PATH]"]
    with initialize_hydra_temporarily() as loader:
        theirs = loader.load_configuration("config", overrides, RunMode.RUN)
        ours = compose_run(overrides)
    content = OmegaConf.to_container(ours)
    del content["hydra"]["runtime"]["notes"], content["hydra"]["runtime"]["dropped_keys"]
    assert content == OmegaConf.to_container(theirs)


@pytest.mark.extended
def test_the_cli_fixture_saves_the_yaml_that_hydra_saves():
    for overrides in (JOBS[-1], ["name='größe: 1'", "+own.flag='true'"]):
        cfg = JobLoader([]).load_sweep_config(OmegaConf.create(), overrides)
        for part in (cfg, OmegaConf.masked_copy(cfg, "hydra"), cfg.hydra.overrides.task):
            assert format_yaml(part) == OmegaConf.to_yaml(part)


@pytest.mark.extended
def test_each_option_is_merged_once_before_the_first_job(cli, monkeypatch):
    composed, launched = {}, []
    monkeypatch.setattr(merging, "_merges", composed)

    def launch(self, job_overrides, initial_job_idx):
        launched.append((len(job_overrides), initial_job_idx))
        return []

    monkeypatch.setattr(LocalLauncher, "launch", launch)
    sweep = "strategy=fedprox,local_sgd,vrl_sgd", "partition=iid,dirichlet", "seed=range(0,100)"
    assert cli("-m", *sweep).code == 0
    assert launched == [(600, 0)] and len(composed) == 5
    assert cli("-m", *sweep, "hydra.sweeper.max_batch_size=250").code == 0
    assert launched[1:] == [(250, 0), (250, 250), (100, 500)] and len(composed) == 5
    # A mistake in the last job is told before the first one.
    assert "foo" in cli("-m", "seed=range(0,50)", "strategy=local_sgd,foo").refused
    assert len(launched) == 4
