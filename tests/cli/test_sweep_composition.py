"""Jobs of a sweep are composed as Hydra does, and the first does not wait for the others."""

import pickle

import pytest
from hydra import initialize_config_module
from hydra._internal.config_loader_impl import ConfigLoaderImpl
from hydra.core.global_hydra import GlobalHydra
from hydra.errors import HydraException
from hydra.types import RunMode
from omegaconf import OmegaConf

from hydra_plugins.fedlocal_sweeps import CachingConfigLoader, LocalLauncher
from tests.support.conf_nodes import described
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


@pytest.fixture
def hydra():
    """Hydra's loader, and the configuration of a sweep."""
    with initialize_config_module("conf", version_base="1.3"):
        loader = GlobalHydra.instance().config_loader()
        yield loader, loader.load_configuration("config", ["hydra.job.name=x"], RunMode.MULTIRUN)


@pytest.mark.extended
def test_numbers_are_filled_in_as_hydra_composes_them(hydra):
    loader, master = hydra
    ours = CachingConfigLoader(loader)
    for overrides in JOBS * 2:
        here, there = (one.load_sweep_config(master, overrides) for one in (ours, loader))
        assert OmegaConf.to_yaml(here) == OmegaConf.to_yaml(there)
        assert described(here) == described(there)


@pytest.mark.extended
def test_the_cli_fixture_saves_the_yaml_that_hydra_saves(hydra):
    loader, master = hydra
    for overrides in (JOBS[-1], ["name='größe: 1'", "+own.flag='true'"]):
        cfg = loader.load_sweep_config(master, overrides)
        for part in (cfg, OmegaConf.masked_copy(cfg, "hydra"), cfg.hydra.overrides.task):
            assert format_yaml(part) == OmegaConf.to_yaml(part)


@pytest.mark.parametrize("given", ["foo=1", "strategy=7", "K.L=2"])
def test_refusals_are_hydras_own(hydra, given):
    loader, master = hydra
    said = []
    for one in (loader, CachingConfigLoader(loader)):
        with pytest.raises((HydraException, ValueError)) as caught:
            one.load_sweep_config(master, [given])
        said.append(str(caught.value))
    assert said[0] == said[1]


def test_other_processes_get_hydras_own_loader(hydra):
    loader, _ = hydra
    assert type(pickle.loads(pickle.dumps(CachingConfigLoader(loader)))) is type(loader)


@pytest.mark.extended
def test_each_setting_is_composed_once_before_the_first_job(cli, monkeypatch):
    composed, launched = [], []
    compose = ConfigLoaderImpl.load_sweep_config

    def counted(self, master_config, sweep_overrides):
        composed.append(sweep_overrides)
        return compose(self, master_config, sweep_overrides)

    monkeypatch.setattr(ConfigLoaderImpl, "load_sweep_config", counted)

    def launch(self, job_overrides, initial_job_idx):
        launched.append((len(job_overrides), initial_job_idx))
        return []

    monkeypatch.setattr(LocalLauncher, "launch", launch)
    sweep = "strategy=fedprox,local_sgd,vrl_sgd", "partition=iid,dirichlet", "seed=range(0,100)"
    assert cli("-m", *sweep).code == 0
    assert launched == [(600, 0)] and len(composed) == 4
    assert cli("-m", *sweep, "hydra.sweeper.max_batch_size=250").code == 0
    assert launched[1:] == [(250, 0), (250, 250), (100, 500)] and len(composed) == 8
    # A mistake in the last job is told before the first one.
    assert "foo" in cli("-m", "seed=range(0,50)", "strategy=local_sgd,foo").refused
    assert len(launched) == 4
