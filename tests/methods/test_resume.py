"""A killed run of a `fedlocal.Method` resumes to the same bits."""

import random
import shutil
from contextlib import suppress
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from torch import nn

import fedlocal
from fedlocal import Checkpointing, Method
from fedlocal.runs import trainers
from tests.support.methods.problem import (
    assert_close,
    create_mlp,
    draw_clients,
    draw_examples,
    drop_times,
    load_example,
    run,
)

pytestmark = pytest.mark.extended


class Killed(BaseException):
    """Ends a run without a further checkpoint."""


@dataclass
class Stateful(Method):
    """Has random modules, optimizers, a scheduler and plain values in both states."""

    noise: float = 0.01
    keeps_models = True

    def setup_server(self, server):
        scale = torch.randn(1, dtype=torch.float64, requires_grad=True)
        server.state.update(scale=scale, adam=torch.optim.Adam([scale], 0.1), seen=())

    def setup_client(self, client):
        n = len([*client.model.parameters()][-1])
        head = nn.Sequential(nn.Linear(n, n), nn.BatchNorm1d(n), nn.Dropout(0.2)).double()
        adam = torch.optim.Adam([*client.model.parameters(), *head.parameters()], 0.01)
        schedule = torch.optim.lr_scheduler.StepLR(adam, 2, 0.5)
        client.state.update(parts={"head": head, 1: [adam, schedule]}, count=0)

    def broadcast(self, server, client_id):
        return server.state["scale"] + self.noise * np.random.randn()

    def train(self, client, message):
        head, (adam, schedule) = client.state["parts"].values()
        for x, y in client.batches():
            adam.zero_grad()
            loss = client.loss(head(client.model(x)) * message + self.noise * random.random(), y)
            loss.backward()
            adam.step()
        schedule.step()
        client.state["count"] += 1
        client.log(count=client.state["count"])
        return loss

    def aggregate(self, server, replies):
        server.state["adam"].zero_grad()
        (server.state["scale"] - sum(loss for _, loss in replies)).square().backward()
        server.state["adam"].step()
        server.state["seen"] += tuple(server.selected)


def create_heterofl():
    example = load_example("heterofl")
    return example.HeteroFL(0.2, 2), lambda k: example.Net((5,), 3, k, width=8)


CASES = {
    "default": lambda: (Method(0.2, 2), create_mlp(nn.BatchNorm1d(8), nn.Dropout())),
    "stateful": lambda: (Stateful(period=2), create_mlp(nn.Dropout())),
    "scaffold": lambda: (load_example("scaffold_method").Scaffold(0.2, 2), None),
    "fd": lambda: (load_example("fd").FD(0.2, 2), None),
    "feddf": lambda: (load_example("feddf").FedDF(0.2, 2, distill_steps=2, distill_batch=4), None),
    "heterofl": create_heterofl,
    "fedgkd": lambda: (load_example("fedgkd").FedGKD(0.2, 2, past_models=2), None),
}
SETTINGS = {
    "rounds": 5,
    "participation": 0.5,
    "public": draw_examples(10, 11)[0],
    "validation": draw_examples(10, 12),
    "checkpoint": Checkpointing(every=2, best="validation_loss"),
    "evaluate": fedlocal.Evaluate(clients=True),
}


@pytest.fixture
def rounds(monkeypatch):
    """The numbers of the rounds so far. The first run is killed in its fourth round."""
    numbers = []

    def run_round(sim, server, state, original=trainers.run_round):
        numbers.append(state.round_index + 1)
        outcome = original(sim, server, state)
        if len(numbers) == 4:
            raise Killed
        return outcome

    monkeypatch.setattr(trainers, "run_round", run_round)
    return numbers


@pytest.mark.parametrize("case", CASES)
def test_a_killed_run_resumes_to_the_same_bits(case, rounds, tmp_path):
    with suppress(Killed):
        run(*CASES[case](), **SETTINGS, resume=tmp_path)
    resumed = run(*CASES[case](), **SETTINGS, resume=tmp_path)
    assert rounds == [1, 2, 3, 4, 3, 4, 5]
    whole = run(*CASES[case](), **SETTINGS)
    assert drop_times(resumed) == drop_times(whole)
    for own, other in ((resumed, whole), (resumed.best, whole.best)):
        assert own.summary()["params_sha256"] == other.summary()["params_sha256"]
        assert_close(own.client_model(1).state_dict(), other.client_model(1).state_dict(), atol=0)


@pytest.fixture(scope="module")
def killed_folder(tmp_path_factory):
    def kill(row):
        if row["round"] == 3:
            raise Killed

    folder = tmp_path_factory.mktemp("killed")
    with pytest.raises(Killed):
        run(Stateful(period=2), **SETTINGS, resume=folder, on_round=kill)
    return folder


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"method": Stateful(period=2, noise=0.02)}, r"strategy\.noise: .* -> 0\.02"),
        ({"method": Method(period=2)}, "strategy: .*Stateful -> Method"),
        ({"clients": draw_clients()[::-1]}, "data"),
        ({"public": torch.zeros(2, 5)}, "data"),
    ],
)
def test_another_run_does_not_resume(change, message, killed_folder, tmp_path):
    folder = shutil.copytree(killed_folder, tmp_path / "run")
    first = SETTINGS | {"method": Stateful(period=2), "resume": folder}
    with pytest.raises(ValueError, match=message):
        run(**first | change)


def test_the_command_resumes_with_the_columns_of_hooks(cli, here, summary, rounds):
    (here / "mine.py").write_text("from tests.methods.test_resume import Stateful\n")
    line = "strategy=mine.Stateful dataset=synthetic K=3 H=2 rounds=5"
    line = f"{line} dtype=float64 checkpoint.every=2".split()
    with suppress(Killed):
        cli(*line, "hydra.run.dir=killed")
    assert cli(*line, "hydra.run.dir=killed").code == 0
    assert rounds == [1, 2, 3, 4, 3, 4, 5]
    summary(*line, name="whole")
    killed, whole = (fedlocal.read_runs([here / name])[0] for name in ("killed", "whole"))
    assert drop_times(killed) == drop_times(whole) and killed.history[-1]["count"] == 5
    assert killed.summary["params_sha256"] == whole.summary["params_sha256"]
