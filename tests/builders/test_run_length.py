"""A stated `steps` is followed, and evaluations do not depend on a limit that is not reached."""

import json
import shlex
from math import cos, pi
from pathlib import Path

import pytest

from fedlocal import read_rows
from fedlocal.builders.run import build
from fedlocal.settings.compose import compose
from fedlocal.settings.errors import ConfigError

pytestmark = pytest.mark.extended

SMALL = "dataset=synthetic model=logistic K=4 device=cpu"


def run(cli, settings, folder="run"):
    outcome = cli(*f"{SMALL} {settings} hydra.run.dir={folder}".split())
    assert outcome.code == 0, outcome
    return read_rows(Path(folder))


def read_summary(folder="run"):
    return json.loads(Path(folder, "summary.json").read_text())


@pytest.mark.parametrize(
    ("overrides", "stops", "rounds"),
    [
        ("", None, 100),
        ("steps=400", True, 40),
        ("rounds=7", False, 7),
        ("steps=400 rounds=7", True, 7),
        ("steps=400 stop_at_steps=false", False, 40),
        ("experiment=cooperative", True, 100),
        ("experiment=cooperative rounds=7", False, 7),
        ("experiment=overlap_time H=10 steps=400", True, 40),
        ("experiment=overlap_time steps=400 stop_at_steps=true", True, 80),
        ("experiment=overlap_time strategy=minibatch_sgd steps=400", True, 400),
        ("strategy=fedavg steps=400 +per_strategy.fedavg.rounds=7", False, 7),
    ],
)
def test_the_later_layer_decides_between_steps_and_rounds(overrides, stops, rounds):
    cfg = compose(overrides).cfg
    assert (cfg.stop_at_steps, cfg.rounds) == (stops, rounds)


@pytest.mark.parametrize(
    "settings",
    [
        "strategy=adacomm",
        "strategy=adacomm rate=cosine",
        "strategy=adacomm rate=cosine rate.rounds=20 stop_at_steps=true",
        "strategy.period=4",
        "period=switch period.at=5",
        "strategy=fedlocal.Method strategy.period=4",
    ],
)
def test_a_run_takes_its_steps(cli, settings):
    assert run(cli, f"steps=200 {settings}")[-1]["local_steps"] == 200


@pytest.mark.parametrize(
    "settings",
    [
        "strategy=adacomm rate=cosine",
        "period=adacomm",
        "strategy=scaffnew",
        "strategy=async_diloco clock.seconds_per_step=[0.01,0.01,0.05,0.05]",
        "strategy=fedlocal.Method strategy.period=40",
        "period=switch period.at=5",
        "strategy=one_shot",
        "strategy=fedavg",
    ],
)
def test_a_run_without_a_length_is_planned_like_that_of_the_default_steps(settings):
    def plan(length):
        cfg = compose(f"{SMALL} {settings} {length}").cfg
        sim = build(cfg).simulation
        return sim.rounds, sim.max_steps, sim.evaluate.every, cfg.get("rate")

    assert plan("") == plan("steps=1000")


def test_a_run_in_epochs_without_a_length_has_the_default_rounds():
    sim = build(compose(f"{SMALL} period=epochs").cfg).simulation
    assert (sim.rounds, sim.max_steps) == (100, None)


@pytest.mark.parametrize("method", ["adacomm", "fedavg"])
def test_a_run_takes_the_default_steps_and_stays_finished(cli, method):
    *_, before, last = run(cli, f"strategy={method} H=200")
    assert before["local_steps"] < 1000 <= last["local_steps"]
    outcome = cli("resume=run")
    assert "finished before" in outcome.out and " keeps " not in outcome.out + outcome.err


def test_a_run_in_epochs_ends_with_the_round_that_reaches_its_steps(cli):
    *_, before, last = run(cli, "steps=200 period=epochs period.epochs=5")
    assert before["local_steps"] < 200 <= last["local_steps"]


@pytest.mark.parametrize(
    "settings",
    ["strategy=adacomm", "period=epochs period.epochs=3", "strategy.period=4", "rounds=500"],
)
def test_a_cosine_spans_the_steps_that_are_taken(cli, settings):
    start = 0
    for row in run(cli, f"steps=200 rate=cosine {settings}"):
        steps = range(start, start := row["local_steps"])
        rates = [0.05 * (1 + cos(pi * min(step, 199) / 200)) for step in steps]
        assert row["lr"] == pytest.approx(sum(rates) / len(rates), rel=1e-5)


@pytest.mark.parametrize(
    ("settings", "key"),
    [
        ("strategy=adacomm rate=step", "rate.at"),
        ("period=epochs participation=0.5 privacy=example privacy.epsilon=8", "privacy"),
    ],
)
def test_what_needs_unknown_rounds_is_refused(settings, key):
    with pytest.raises(ConfigError, match=f"{key} needs the number of rounds.*give rounds=N"):
        build(compose(f"{SMALL} steps=200 {settings}").cfg)


@pytest.mark.parametrize(
    "settings",
    ["privacy=example period=epochs period.epochs=3", "privacy=client strategy.period=4"],
)
def test_a_private_run_spends_its_budget_in_the_rounds_that_it_takes(cli, settings):
    pytest.importorskip("dp_accounting")
    rows = run(cli, f"steps=80 {settings} privacy.epsilon=8 checkpoint.keep=true")
    assert rows[-1]["local_steps"] >= 80 and rows[-1]["epsilon"] == pytest.approx(8, rel=0.01)
    assert read_summary()["config"]["privacy"]["rounds"] == len(rows)
    outcome = cli("resume=run")
    assert outcome.code == 0 and " keeps " not in outcome.out


@pytest.mark.parametrize("settings", ["strategy=adacomm", "period=switch period.at=5"])
def test_a_resume_keeps_the_fitted_schedule_and_its_rounds_replace_the_steps(cli, settings):
    rows = run(cli, f"steps=100 rate=cosine goal.patience=90 goal.metric=test_loss {settings}")
    outcome = cli("resume=run")
    assert outcome.code == 0 and " keeps " not in outcome.out
    longer = "resume=run", f"rounds={len(rows) + 2}"
    assert cli(*longer, *shlex.split(cli(*longer).refused.rpartition(" with ")[2])).code == 0
    # The round that was cut may be computed again, whole.
    *earlier, _, _, last = (row["lr"] for row in read_rows(Path("run")))
    assert earlier == [row["lr"] for row in rows[:-1]] and last < 1e-3


@pytest.mark.parametrize(
    ("settings", "every"),
    [
        ("", 250),
        ("checkpoint.best=validation_loss", 50),
        ("goal.target=0.9", 1),
        ("goal.target=0.9 goal.stop=false", 1),
        ("goal.target=0.9 evaluate.every=7", 7),
        ("goal.patience=3 H=1", 50),
        ("goal.patience=3 H=20", 3),
        ("goal.patience=3 H=20 strategy=minibatch_sgd", 50),
        ("goal.patience=3 H=20 strategy=fedlocal.Method", 3),
        ("goal.metric=sim_seconds goal.target=10 H=10", 5),
        ("goal.metric=local_loss goal.target=0.1 H=10", 5),
    ],
)
def test_the_interval_of_evaluations_follows_the_goal(settings, every):
    cfg = compose(f"{SMALL} rounds=5000 dataset.validation_fraction=0.1 {settings}").cfg
    assert build(cfg).simulation.evaluate.every == cfg.evaluate.every == every


def test_a_target_that_a_resume_adds_is_evaluated_every_round(cli):
    run(cli, "rounds=200 H=1")
    assert cli("resume=run", "rounds=203", "goal.target=0.999").code == 0
    assert all(row["test_accuracy"] for row in read_rows(Path("run"))[-3:])
