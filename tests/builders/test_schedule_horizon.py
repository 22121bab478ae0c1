"""Default learning rate schedules follow the planned local steps."""

import math
import shlex

import numpy as np
import pandas as pd
import pytest

from fedlocal.builders.components import build_configured_strategy
from fedlocal.settings.compose import compose
from tests.support.sweep_reports import no_sweep_report  # noqa: F401 - a fixture

pytestmark = pytest.mark.extended

CORE = (
    "local_sgd,async_local_sgd,post_local_sgd,slowmo,cooperative_sgd,easgd,d_pasgd,adacomm,"
    "double_compression,choco_sgd,squarm_sgd,cocod_sgd,overlap_local_sgd,ri_sgd,vrl_sgd"
)
SMALL = "device=cpu model=logistic K=3 H=4 steps=32 partition=iid runtime=loop evaluate.every=99"
POST_LOCAL = f"{SMALL} strategy=post_local_sgd checkpoint.every=20 hydra.run.dir=r".split()
# The factor on lr at step t of n.
SCHEDULES = {
    "cosine": lambda t, n: (1 + math.cos(math.pi * t / n)) / 2,
    "linear": lambda t, n: 1 - t / n,
    "step": lambda t, n: 0.1 ** ((t >= n / 2) + (t >= 3 * n / 4)),
    "inverse_time": lambda t, n: n / (n + t),
    "warmup_cosine rate.steps=4": lambda t, n: (
        (t + 1) / 4 if t < 4 else (1 + math.cos(math.pi * (t - 4) / (n - 4))) / 2
    ),
}


def count_rates(schedule, steps):
    return np.array([0.1 * SCHEDULES[schedule](t, steps) for t in range(steps)])


def list_rates(line, rounds):
    strategy = build_configured_strategy(compose(line).cfg)
    rates = []
    for index in range(rounds):
        (steps,) = strategy.period.steps((), index, np.ones(1))
        rates += [*strategy.inner.rates(index, len(rates), steps)]
    return rates


@pytest.mark.usefixtures("no_sweep_report")
@pytest.mark.parametrize(
    "schedule",
    [pytest.param(one, marks=[pytest.mark.slow] * (one != "cosine")) for one in SCHEDULES],
)
def test_the_core_methods_get_the_same_steps_and_rates(schedule, cli, here):
    # AdaComm's lengths are known only while it keeps its first period.
    line = f"-m strategy={CORE} {SMALL} rate={schedule} +per_strategy.adacomm.strategy.block=99"
    if schedule == "step":
        line += " +per_strategy.adacomm.rate.at=[4,6]"
    outcome = cli(*line.split(), "checkpoint.every=0", "hydra.sweep.dir=s")
    assert outcome.code == 0, outcome.err
    right = count_rates(schedule, 32)
    for job, method in enumerate(CORE.split(",")):
        rows = pd.read_csv(f"s/{job}/metrics.csv")
        assert rows.local_steps.iloc[-1] == 32, method
        means = [part.mean() for part in np.split(right, rows.local_steps[:-1])]
        assert [*rows.lr] == pytest.approx(means, rel=1e-9), method


@pytest.mark.parametrize("schedule", SCHEDULES)
@pytest.mark.parametrize(
    ("length", "rounds"),
    [
        ("strategy=post_local_sgd H=4 rounds=10", 10),
        ("period=gaps period.gaps=[5,3,2] steps=16 stop_at_steps=true", 6),
    ],
    ids=["rounds", "stop_at_steps"],
)
def test_each_step_has_the_rate_of_a_plain_count(schedule, length, rounds):
    rates = list_rates(f"{length} rate={schedule}", rounds)
    assert rates == pytest.approx(count_rates(schedule, 16), rel=1e-12)


@pytest.mark.parametrize(
    ("given", "right"),
    [
        ("linear rate.rounds=2", [1, 1 / 2, 1 / 3, 1 / 6]),
        ("linear rate.by_steps=false", [1, 1 / 2, 1 / 3, 1 / 6]),
        ("linear rate.rounds=2 rate.by_steps=true", [1, 3 / 4, 1 / 2, 1 / 4]),
        ("linear rate.by_round=true", [1, 3 / 4, 3 / 4, 3 / 4]),
        ("step rate.at=[1,2]", [1, 0.1, 0.1, 0.1]),
    ],
)
def test_stated_settings_hold(given, right):
    assert list_rates(f"period=warmup H=3 rounds=2 lr=1 rate={given}", 2) == pytest.approx(right)


def test_an_extended_run_keeps_its_fitted_schedule(cli, here):
    assert cli(*POST_LOCAL, "rate=inverse_time").code == 0
    again = cli("resume=r")
    assert again.code == 0 and " keeps " not in again.out + again.err
    assert "it has rate.by_steps=true" in cli("resume=r", "rate.by_steps=false").err
    remedy = cli("resume=r", "rounds=21").refused.rpartition(" with ")[2]
    assert cli("resume=r", "rounds=21", *shlex.split(remedy)).code == 0
    right = np.mean([0.1 * 32 / (32 + t) for t in range(32, 36)])
    assert pd.read_csv("r/metrics.csv").lr.iloc[-1] == pytest.approx(right)
