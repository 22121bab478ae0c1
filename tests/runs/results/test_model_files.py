"""The saved models of a run, loaded with plain PyTorch, give the losses that the run reported."""

import csv
import json
import runpy

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch.nn import functional as F

from fedlocal.runs.results.model_files import warn_of_stale_scores

pytestmark = pytest.mark.extended

MODEL = """
from torch import nn

class Net(nn.Module):
    def __init__(self, input_shape=None, num_outputs=3, norm=True, persistent=True):
        super().__init__()
        self.first, self.norm = nn.Linear(6, 6), nn.BatchNorm1d(6) if norm else nn.Identity()
        self.second, self.head = nn.Linear(6, 6), nn.Linear(6, num_outputs)
        self.second.weight = self.first.weight
        if not persistent:
            self.norm.register_buffer("running_mean", self.norm.running_mean, persistent=False)

    def forward(self, x):
        return self.head(self.second(self.norm(self.first(x)).tanh()).tanh())
"""
X = torch.randn(160, 6, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)
TRAIN, TEST, K = slice(120), slice(120, None), 3
RUN = (
    "dataset=npz", "dataset.path=data.npz", "model=own", "model._target_=mine.Net", f"K={K}", "H=2",
    "rounds=3", "batch_size=8", "lr=0.5", "partition=iid", "runtime=loop", "evaluate.clients=true",
    "batch_order=round",
)  # fmt: skip
# The round with the largest loss is not the last.
BEST = "checkpoint.best=test_loss", "checkpoint.mode=max"
NO_NORM = "+model.norm=false"


@pytest.fixture(autouse=True)
def files(here):
    (here / "mine.py").write_text(MODEL)
    np.savez(here / "data.npz", x=X[TRAIN], y=Y[TRAIN], x_test=X[TEST], y_test=Y[TEST])


@torch.no_grad()
def loss(folder, client=None, rows=TEST, kind=""):
    """Return the loss of the shared model, or of that with a client's row loaded over it."""
    tensors = load_file(folder / f"model{kind}.safetensors")
    if client is not None and (personal := folder / f"personal{kind}.safetensors").exists():
        tensors |= {name: each[client] for name, each in load_file(personal).items()}
    model = runpy.run_path("mine.py")["Net"](norm="norm.weight" in tensors).eval()
    model.load_state_dict(tensors)
    return float(F.cross_entropy(model(X[rows]), Y[rows]))


def client_errors(folder):
    """Return how far each client's saved model is from its loss in clients.csv."""
    tested = np.load(folder / "client_test.npz")
    scores = csv.DictReader((folder / "clients.csv").read_text().splitlines())
    return [
        abs(loss(folder, k, tested["example"][tested["client"] == k]) - float(row["loss"]))
        for k, row in enumerate(scores)
    ]


def assert_reproduced(folder):
    found = json.loads((folder / "summary.json").read_text())
    clients = range(K) if found.get("own_models") == "parts" else [None]
    for kind, key in (("", "best_test_loss"), (".last", "test_loss"), (".best", "best_test_loss")):
        losses = [loss(folder, client, kind=kind) for client in clients]
        assert np.mean(losses) == pytest.approx(found[key], abs=1e-6)
    assert found["best_round"] < found["round"] and max(client_errors(folder)) < 1e-6


@pytest.mark.parametrize(
    "given",
    [
        pytest.param("strategy=fedavg", marks=pytest.mark.slow),
        "model.frozen=[second.weight] model.buffers=frozen",
        "model.personal=[second.weight]",
        pytest.param("strategy=fedbn", marks=pytest.mark.slow),
        "strategy=fedproto",
        "strategy=local_only",
        "strategy=ditto",
        "strategy=fine_tuned",
        "downlink=qsgd",
        "goal.metric=test_accuracy goal.patience=1 goal.min_change=1 evaluate.every=1",
        f"strategy=d_psgd {NO_NORM}",
        f"strategy=easgd {NO_NORM}",
        pytest.param(f"strategy=ifca {NO_NORM}", marks=pytest.mark.slow),
        f"strategy=hierarchical_fedavg {NO_NORM}",
        f"strategy=fedbuff {NO_NORM}",
    ],
)
def test_saved_models_give_the_reported_losses(cli, here, given):
    outcome = cli(*RUN, *BEST, *given.split(), "hydra.run.dir=run")
    assert outcome.code == 0 and "saved" not in outcome.out.replace(str(here), "")
    assert_reproduced(here / "run")


def test_each_job_of_a_stack_saves_its_own_models(cli, here):
    stacked = "-m", "hydra/launcher=stacked", "hydra.sweep.dir=sweep", "strategy=fedavg,fedbn"
    assert cli(*stacked, *RUN, *BEST, "runtime=vmapped").code == 0
    assert_reproduced(here / "sweep/0")
    assert_reproduced(here / "sweep/1")


@pytest.mark.parametrize("name", ["fedacg", "fedexp"])
def test_clients_that_test_another_model_than_the_saved_one_are_named(cli, here, name):
    said = cli(*RUN, f"strategy={name}", "hydra.run.dir=run").out
    assert "client_* and clients.csv are scores of the model that clients receive" in said
    reported = json.loads((here / "run/summary.json").read_text())["test_loss"]
    assert loss(here / "run") == pytest.approx(reported, abs=1e-6)
    assert min(client_errors(here / "run")) > 1e-4


def test_personal_parts_that_a_companion_replaces_are_named(cli, here):
    said = cli(*RUN, "strategy=ditto", "model.personal=[head]", "hydra.run.dir=run").out
    assert "each client's personal parts, and these parts are not saved" in said
    assert max(client_errors(here / "run")) < 1e-6


def test_a_trained_buffer_that_is_not_saved_is_named(cli):
    said = cli(*RUN, "+model.persistent=false").out
    assert "model.safetensors lacks buffers that training changes (norm.running_mean)" in said


def test_a_run_that_its_goal_ends_between_evaluations_is_evaluated(summary, here):
    goal = "goal.metric=local_loss", "goal.patience=2", "goal.min_change=9"
    found = summary(*RUN, *goal, "rounds=9", "evaluate.every=2")
    assert found["round"] == 3 and loss(here / "run") == pytest.approx(found["test_loss"], abs=1e-6)


def test_an_interruption_between_evaluations_is_named(caplog):
    warn_of_stale_scores([{"round": 2, "test_loss": 0.5}, {"round": 3, "test_loss": None}])
    assert "model is from round 3, but the last scores are from round 2" in caplog.text
