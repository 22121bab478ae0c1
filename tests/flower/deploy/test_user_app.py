"""An app with a training loop of its own: in one process, on the engine and among SuperNodes."""

import re
import sys

import pytest

from fedlocal.flower.engine.engine import Engine, run_app
from fedlocal.flower.host.app_bundle import write_app
from fedlocal.flower.user_app.app_command import main
from tests.support.deploy.loopback import LocalDeployment

pytestmark = [pytest.mark.integration, pytest.mark.slow]

PROJECT = """
[build-system]
requires = ["hatchling"]
build-backend = "hatchling.build"

[project]
name = "loops"
version = "1.0.0"
license = "Apache-2.0"
dependencies = []

[tool.flwr.app]
publisher = "fedlocal"

[tool.flwr.app.components]
serverapp = "loops.apps:server"
clientapp = "loops.apps:client"

[tool.flwr.app.config]
rounds = 3
"""
CONFIG = {"rounds": 3}

APPS = """
import torch
from flwr.app import ArrayRecord, ConfigRecord
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from torch import nn

import strategies
from fedlocal.flower import local_round, strategy_of

NAMES = ["vrl_sgd", "scaffold", "double_compression", "slowmo"]
client = ClientApp()
server = ServerApp()


def net():
    torch.manual_seed(0)
    return nn.Linear(6, 3).double()


@client.train()
def train(message, context):
    k, model = context.node_config["partition-id"], net()
    rng = torch.Generator().manual_seed(k)
    x = torch.randn(20, 6, dtype=torch.float64, generator=rng) + k
    y = torch.randint(0, 3, (20,), generator=rng)
    method = getattr(strategies, message.content["config"]["method"])()
    with local_round(method, model, message, context) as local:
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        for _ in range(5):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
    return local.reply(len(x))


@server.main()
def main(grid, context):
    for name in NAMES:
        strategy = strategy_of(
            getattr(strategies, name)(), fraction_evaluate=0.0, min_available_nodes=3
        )
        start, config = ArrayRecord(net().state_dict()), ConfigRecord({"method": name})
        rounds = context.run_config["rounds"]
        result = strategy.start(grid, start, num_rounds=rounds, train_config=config)
        weight = result.arrays.to_torch_state_dict()["weight"]
        print("weight of", name, weight.reshape(-1).tolist(), flush=True)
"""


def weights(text):
    found = re.findall(r"weight of (\w+) \[(.*?)\]", text)
    return {name: [float(number) for number in numbers.split(",")] for name, numbers in found}


def test_engine_and_supernodes_end_where_one_process_does(tmp_path, capfd, monkeypatch):
    folder = tmp_path / "loops"
    (folder / "loops").mkdir(parents=True)
    (folder / "pyproject.toml").write_text(PROJECT)
    (folder / "loops/__init__.py").touch()
    (folder / "loops/apps.py").write_text(APPS)
    monkeypatch.setattr(sys, "path", [*sys.path])
    main(["run", str(folder), "--nodes", "3"])
    here = weights(capfd.readouterr().out)
    # The engine's processes find the package as this one does.
    app, lines = (
        write_app(tmp_path / "e", "e", "loops.apps:server", "loops.apps:client", CONFIG),
        [],
    )
    run_app(app, Engine(supernodes=3), lines.append)
    with LocalDeployment(tmp_path / "d", 3) as deployment:
        there = weights("\n".join(deployment.run(folder, {})))
    on_engine = weights("\n".join(lines))
    assert here.keys() == there.keys() == on_engine.keys() and len(here) == 4
    for name, expected in here.items():
        assert there[name] == pytest.approx(expected, rel=1e-10), name
        assert on_engine[name] == pytest.approx(expected, rel=1e-10), name
