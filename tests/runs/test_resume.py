"""One table of resume cases, through both the command and `simulate`."""

import json
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest
import torch
from dp_accounting import GaussianDpEvent
from dp_accounting.pld import PLDAccountant

import fedlocal
from fedlocal.rounds import single_round
from fedlocal.runs.checkpoints.checkpoint import load_checkpoint, save_checkpoint
from strategies import fedavg
from tests.support.versions import clone  # noqa: F401 - a fixture

pytestmark = pytest.mark.extended

ROUNDS, EVERY, NOISE, DELTA = 6, 2, 5.0, 1e-5
CHECKPOINT = Path("run/checkpoint")


class Killed(BaseException):
    """Ends a run without a further checkpoint."""


def write_data(seed):
    x, y = np.random.default_rng(seed).normal(size=(32, 3)), np.arange(32) % 2
    np.savez("data.npz", x_train=x, y_train=y, x_test=x[:4] + 1, y_test=y[:4])


@pytest.fixture(params=["command", "simulate"])
def train(request, cli, capsys, clone):  # noqa: F811
    """A function that runs in a folder, and returns the summary and the standard error."""

    def run_command(folder, is_private=False):
        line = (
            "dataset=npz dataset.path=data.npz model=logistic strategy=fedavg partition=iid K=2 H=1"
            f" device=cpu rounds={ROUNDS} checkpoint.every={EVERY} hydra.run.dir={folder}"
        )
        if is_private:
            line += f" privacy=client privacy.clip=1 privacy.noise={NOISE} privacy.delta={DELTA}"
            line += " privacy.seed=0"
        outcome = cli(*line.split())
        if outcome.code:
            raise ValueError(outcome.refused)
        return json.loads(Path(folder, "summary.json").read_text()), outcome.err

    def call_simulate(folder, is_private=False):
        with np.load("data.npz") as data:
            clients = [
                *zip(np.split(data["x_train"], 2), np.split(data["y_train"], 2), strict=True)
            ]
        torch.manual_seed(0)
        privacy = (
            fedlocal.ClientPrivacy(clip=1, noise=NOISE, delta=DELTA, seed=0) if is_private else None
        )
        result = fedlocal.simulate(
            torch.nn.Linear(3, 2),
            clients,
            fedavg(0.1, 1),
            ROUNDS,
            device="cpu",
            privacy=privacy,
            checkpoint=fedlocal.Checkpointing(every=EVERY),
            resume=folder,
        )
        assert torch.get_num_threads() == 1
        return result.summary(), capsys.readouterr().err

    write_data(seed=0)
    yield run_command if request.param == "command" else call_simulate
    torch.set_num_threads(1)


@pytest.fixture
def threads(monkeypatch):
    """The number of threads in each round so far. The first run is killed in its fourth round."""
    counts = []

    def advance(sim, state, original=single_round.run_single_round):
        counts.append(torch.get_num_threads())
        if len(counts) == 4:
            raise Killed
        return original(sim, state)

    monkeypatch.setattr(single_round, "run_single_round", advance)
    return counts


@pytest.fixture
def interrupt(train, threads, capsys):
    def run(is_private=False):
        with suppress(Killed):
            train("run", is_private)
        capsys.readouterr()
        assert threads == [1] * 4

    return run


def compute_epsilon(rounds):
    return PLDAccountant().compose(GaussianDpEvent(NOISE), rounds).get_epsilon(DELTA)


@pytest.mark.each_value(keep=["command-private restart", "simulate-private restart"])
@pytest.mark.parametrize(
    ("is_upgrade", "is_private", "has_same_bits", "charged_rounds"),
    [
        pytest.param(False, False, True, None, id="same code"),
        pytest.param(True, False, True, None, id="another version"),
        pytest.param(False, True, True, ROUNDS, id="private"),
        pytest.param(True, True, False, ROUNDS + EVERY, id="private restart"),
    ],
)
def test_a_killed_run_resumes(
    train,
    interrupt,
    threads,
    clone,  # noqa: F811
    is_upgrade,
    is_private,
    has_same_bits,
    charged_rounds,
):
    interrupt(is_private)
    if is_upgrade:
        clone.pull()
    resumed, errors = train("run", is_private)
    assert len(threads) == 4 + ROUNDS - EVERY
    assert (f"with fedlocal {fedlocal.__version__}+" in errors) == is_upgrade
    whole, _ = train("whole", is_private)
    assert (resumed["params_sha256"] == whole["params_sha256"]) == has_same_bits
    if is_private:
        assert resumed["epsilon"] == pytest.approx(compute_epsilon(charged_rounds), rel=1e-3)


@pytest.mark.each_value(keep=["simulate-True"])
@pytest.mark.parametrize("restarts", [False, True])
def test_a_run_keeps_its_number_of_threads(train, interrupt, threads, clone, restarts):  # noqa: F811
    interrupt(is_private=restarts)
    saved = load_checkpoint(CHECKPOINT, torch.device("cpu"))
    save_checkpoint(CHECKPOINT, saved._replace(identity=saved.identity._replace(threads=2)))
    if restarts:
        clone.pull()
    train("run", restarts)
    assert threads[4:] == [2] * (ROUNDS - EVERY)


@pytest.mark.parametrize("is_upgrade", [False, True])
def test_changed_data_are_refused(train, interrupt, clone, is_upgrade):  # noqa: F811
    interrupt()
    stored = (CHECKPOINT / "state.pt").read_bytes()
    write_data(seed=1)
    if is_upgrade:
        clone.pull()
    with pytest.raises(ValueError, match=r"another run: .*the data differ"):
        train("run")
    assert (CHECKPOINT / "state.pt").read_bytes() == stored
