"""fedlocal as a library leaves Hydra and OmegaConf to the program that calls it."""

import subprocess
import sys

import pytest

from fedlocal.settings.compose import compose
from tests.released.stored import write_files

TABLE = "dataset=csv dataset.path=files/patients.csv dataset.target=outcome K=2 rounds=1"
APP = """
from fedlocal.cli.main import allow_lazy_help
import os
from copy import deepcopy

import hydra
import hydra._internal.hydra
from hydra._internal.sources_registry import SourcesRegistry
from hydra.core.config_store import ConfigStore
from hydra.core.singleton import Singleton
from hydra.core.utils import JobRuntime
from omegaconf import OmegaConf
from omegaconf.basecontainer import BaseContainer

OmegaConf.register_new_resolver("div", lambda a, b: a // b)
OmegaConf.register_new_resolver("ceil_div", lambda a, b: "mine")


def observe():
    return {
        "loader": hydra._internal.hydra.ConfigLoaderImpl,
        "resolvers": dict(BaseContainer._resolvers),
        "singletons": dict(Singleton._instances),
        "sources": {k: v for k, v in SourcesRegistry.instance().types.items() if k != "fedlocal"},
        "options": deepcopy(ConfigStore.instance().repo),
        "job": JobRuntime().conf.get("name"),
        "version": hydra.version.getbase(),
    }


observe()
before = observe()
import torch
from fedlocal import predict, simulate
from fedlocal.settings.compose import compose
from strategies import fedavg
assert observe() == before


@hydra.main(version_base="1.2", config_path=".", config_name="app")
def app(cfg):
    before = observe()
    assert before["loader"].__module__.startswith("hydra.")
    assert not {"local.yaml", "stacked.yaml"} & {*before["options"]["hydra"]["launcher"]}
    clients = [(torch.ones(4, 2), torch.arange(4) % 2)] * 2
    simulate(torch.nn.Linear(2, 2), clients, fedavg(0.1, 1), 1, 2, device="cpu")
    assert len(predict("run", "files/patients.csv")) == 60
    # An unfinished run is built again.
    os.remove("run/summary.json")
    assert len(predict("run", "files/patients.csv")) == 60
    # Without its training data, it is built on placeholders.
    os.rename("files", "moved")
    assert len(predict("run", "moved/patients.csv")) == 60
    assert observe() == before

    ours = compose("lr=${div:1,8} steps=25").cfg
    assert (ours.lr, ours.rounds, cfg.batch) == (0.125, 3, 12)
    after = observe()
    after["resolvers"] = {k: v for k, v in after["resolvers"].items() if "fedlocal." not in k}
    assert after == before
    assert hydra.compose("app").batch == 12
    print("unchanged")


with allow_lazy_help():
    app()
"""
OWN_COMPOSITION = """
from hydra import compose, initialize_config_module

with initialize_config_module("fedlocal.conf", version_base="1.3"):
    cfg = compose("config", ["steps=25", "H=5"])
print(cfg.rounds)
"""


def run_program(folder, text):
    (folder / "app.py").write_text(text)
    done = subprocess.run([sys.executable, "app.py"], capture_output=True, text=True, cwd=folder)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()[-1]


@pytest.mark.extended
def test_another_hydra_application_keeps_its_state(here, summary, run_script):
    write_files(here / "files")
    summary(*TABLE.split(), "checkpoint.keep=true")
    (here / "app.yaml").write_text("batch: ${div:100,8}\n")
    (here / "app.py").write_text(APP)
    done = run_script(script=here / "app.py")
    assert done.code == 0, done.err
    assert done.out.splitlines()[-1] == "unchanged"


@pytest.mark.extended
def test_a_program_can_initialize_hydra_with_our_configuration(here):
    assert run_program(here, OWN_COMPOSITION) == "5"


def test_an_escaped_call_of_a_resolver_stays_text():
    assert compose(r"""'name="\${div:1,2} ${div:1,2}"'""").cfg.name == "${div:1,2} 0.5"
