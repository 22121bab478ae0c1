"""`stop_at_steps` and `max_steps` end a run with the round that reaches its local steps."""

from itertools import pairwise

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


def test_adacomm_resumes_to_its_steps(cli, summary, here):
    run(cli, "strategy=adacomm", "stop_at_steps=false")
    assert read_rows(here / "run")[-1]["local_steps"] < 30
    run(cli, "strategy=adacomm", "stop_at_steps=true")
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


UNEQUAL = "clock.seconds_per_step=[0.01,0.05]"


@pytest.mark.parametrize(
    ("settings", "key"),
    [
        ("strategy=async_diloco rate=warmup_cosine rate.steps=2", "rate.rate.rounds"),
        ("strategy=async_diloco rate=cosine rounds=100", "rate.rounds"),
        ("strategy=halos rate=step", "rate.at"),
        ("period=by_speed participation=0.5 rate=linear", "rate.rounds"),
        ("period=by_speed faults=dropout rate=cosine", "rate.rounds"),
        ("period=by_speed participation=0.5 strategy=diloco outer_rate=cosine", "outer_rate"),
    ],
)
def test_a_schedule_that_slow_clients_would_outlast_is_refused(cli, settings, key):
    outcome = cli(*SMALL, UNEQUAL, *settings.split(), "hydra.run.dir=run")
    assert outcome.code != 0
    assert key in outcome.err and "slow clients take fewer steps" in outcome.err


@pytest.mark.parametrize(
    ("settings", "steps"),
    [
        ("strategy=async_diloco", 30),
        (f"strategy=async_diloco {UNEQUAL} stop_at_steps=false", 18),
        (f"period=by_speed {UNEQUAL}", 30),
        (f"period=by_speed {UNEQUAL} participation=0.5 rate.decay_steps=30", 30),
        (f"period=quorum {UNEQUAL} participation=0.5", 30),
    ],
)
def test_a_decay_ends_with_the_run_whatever_the_clock(cli, here, settings, steps):
    run(cli, "rate=linear", *settings.split())
    rows = read_rows(here / "run")
    rates = [row["lr"] for row in rows]
    assert rows[-2]["local_steps"] < steps <= rows[-1]["local_steps"]
    assert all(earlier > later for earlier, later in pairwise(rates))
    assert rates[-1] < 0.2 * rates[0]


def test_a_run_without_a_horizon_makes_up_for_slow_clients(cli, here):
    run(cli, "strategy=async_diloco", UNEQUAL)
    assert [row["local_steps"] for row in read_rows(here / "run")] == [*range(3, 31, 3)]


@pytest.mark.parametrize("method", ["async_local_sgd", "fedbuff", "fedasync", "ad_psgd"])
def test_a_schedule_that_fast_clients_would_outrun_is_refused_with_remedies(cli, here, method):
    given = f"strategy={method}", "rate=linear", UNEQUAL, "clock.latency_seconds=0"
    refusal = cli(*SMALL, *given, "hydra.run.dir=run").err
    assert "gives it 0.35 to 1.6 per round; state rate.rounds, or give period=by_speed" in refusal
    assert "passed the end" not in run(cli, *given, "rate.rounds=11")
    paced = *SMALL, *given, "period=by_speed", "rounds=6", "hydra.run.dir=paced"
    assert "period=by_speed rounds=6," in refusal and cli(*paced).code == 0
    assert read_rows(here / "paced")[-1]["lr"] < 0.03


@pytest.mark.parametrize("settings", ["rate=cosine", f"rate=inverse_time {UNEQUAL}"])
def test_asynchronous_clients_that_keep_pace_or_count_steps_need_no_horizon(cli, settings):
    run(cli, "strategy=async_local_sgd", *settings.split())


BUDGET = "goal.metric=uplink_bytes", "goal.target=20000"


@pytest.mark.parametrize(
    ("settings", "key", "value"),
    [
        ("rate=cosine", "rate.rounds", 4),
        ("rate=warmup_cosine rate.steps=2", "rate.rate.rounds", 4),
        ("rate=step", "rate.at", "[1,2]"),
        ("rate=inverse_time", "rate.shift", 2),
        ("rate=linear strategy=fedlocal.Method", "rate.rounds", 4),
        ("rate=cosine rate.rounds=4 strategy=diloco outer_rate=cosine", "outer_rate.rounds", 4),
    ],
)
def test_a_schedule_under_a_budget_needs_a_stated_length(cli, here, settings, key, value):
    refusal = cli(*SMALL, *BUDGET, *settings.split(), "hydra.run.dir=run").err
    assert f"budget of uplink_bytes decides where the run ends; state {key} for" in refusal
    run(cli, *BUDGET, *settings.split(), f"{key}={value}")
    rates = [row["lr"] for row in read_rows(here / "run")]
    assert len(rates) == 4 and rates[-1] < 0.3 * rates[0]


@pytest.mark.parametrize("goal", ["goal.target=0.999", "goal.patience=9 goal.metric=test_loss"])
def test_other_goals_keep_the_planned_schedule(cli, here, goal):
    run(cli, "rate=linear", *goal.split())
    assert read_rows(here / "run")[-1]["lr"] == pytest.approx(0.01)


def test_a_run_that_began_without_a_budget_keeps_its_schedule_under_one(cli):
    run(cli, "rate=cosine")
    assert cli("resume=run", *BUDGET).code == 0
