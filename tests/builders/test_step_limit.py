"""`stop_at_steps` and `max_steps` end a run with the round that reaches its local steps."""

import pytest
import torch

import fedlocal
import strategies
from fedlocal import read_rows
from tests.support.problems import ragged

pytestmark = pytest.mark.extended

SMALL = "K=2", "H=5", "steps=30", "model=logistic", "dataset.limit=200"


def run(cli, *overrides):
    outcome = cli(*SMALL, *overrides, "hydra.run.dir=run")
    assert outcome.code == 0, outcome.err
    return outcome.out + outcome.err


def test_adacomm_warns_and_resumes_to_its_steps(cli, summary, here):
    assert "do not take 30 local steps" in run(cli, "strategy=adacomm", "stop_at_steps=false")
    assert read_rows(here / "run")[-1]["local_steps"] < 30
    assert "do not take" not in run(cli, "strategy=adacomm", "stop_at_steps=true")
    whole = summary(*SMALL, "strategy=adacomm", "stop_at_steps=true", name="whole")
    last = read_rows(here / "run")[-1]
    assert (last["local_steps"], last["train_loss"]) == (30, whole["train_loss"])
    assert "finished before" in run(cli, "strategy=adacomm", "stop_at_steps=true")


@pytest.mark.parametrize(
    "method",
    [
        "strategy=fedavg strategy.epochs=2",
        "strategy=fedlocal.Method strategy.period=4",
        pytest.param("strategy.period=2", marks=pytest.mark.slow),
        "strategy=fedbuff strategy.buffer_size=1",
        "strategy=scaffnew",
    ],
)
def test_the_last_round_reaches_the_steps_and_is_evaluated(cli, here, method):
    run(cli, *method.split(), "stop_at_steps=true", "evaluate.every=100")
    *_, before, last = read_rows(here / "run")
    assert before["local_steps"] < 30 <= last["local_steps"]
    assert before["test_accuracy"] is None and last["test_accuracy"] is not None


def test_a_limit_of_rounds_that_is_reached_first_is_reported(cli):
    printed = run(cli, "strategy.period=2", "rounds=3")
    assert "its limit of rounds=3, after 6 of 30 local steps" in printed


@pytest.mark.parametrize("method", [strategies.fedavg, fedlocal.Method])
def test_max_steps_equals_the_run_of_as_many_rounds(method):
    given = ragged.small_model(), ragged.ragged_clients(), method(lr=0.1, period=3)
    result = fedlocal.simulate(*given, max_steps=7, progress=False)
    assert result.is_finished
    assert torch.equal(result.params, fedlocal.simulate(*given, 3, progress=False).params)
    with pytest.raises(ValueError, match="max_steps must be"):
        fedlocal.simulate(*given, max_steps=0)
