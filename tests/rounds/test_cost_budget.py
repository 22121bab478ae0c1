"""A goal on a cost ends a run with the round that reaches it."""

from dataclasses import replace

import pytest
import torch

import fedlocal
import strategies
from fedlocal import Evaluate, FinishedRun, Goal, read_rows, read_runs
from fedlocal.builders.run import build
from fedlocal.report.analysis.metrics import AXES, compute_learning_curve
from fedlocal.report.analysis.results import Measure, Results
from fedlocal.report.report import ReportOptions, build_report
from fedlocal.report.selection.groups import Group
from fedlocal.rounds.goal import CostBudget, KeepBest
from fedlocal.settings.search import choose_search_direction, choose_search_metric
from tests.support.problems import ragged
from tests.support.strategies_in_conf import composed

LOCAL_SGD = strategies.local_sgd(0.1, 3)
TIMED = "K=2", "model=logistic", "dataset.limit=200", "goal.metric=sim_seconds", "evaluate.every=99"


def train(method, rounds=50, every=100, **options):
    given = ragged.small_model(), ragged.ragged_clients(), method, rounds
    return fedlocal.simulate(*given, evaluate=Evaluate(every=every), progress=False, **options)


def read_run(folder):
    (run,) = read_runs([folder])
    return run


@pytest.mark.extended
@pytest.mark.parametrize(
    ("method", "column", "options"),
    [
        (LOCAL_SGD, "sim_seconds", {"diagnostics": True}),
        (LOCAL_SGD, "uplink_bytes", {"runtime": "loop"}),
        (LOCAL_SGD, "local_steps", {}),
        (strategies.fedasync(0.1, 3), "sim_seconds", {}),
        (fedlocal.Method(lr=0.1, period=3), "sim_seconds", {}),
        (fedlocal.Method(lr=0.1, period=3), "downlink_bytes", {}),
    ],
)
def test_a_budget_gives_the_run_of_as_many_rounds(method, column, options, capsys):
    fixed = train(method, 3, **options)
    limited = train(method, goal=Goal(column, 0.95 * fixed.history[-1][column]), **options)
    untimed = {"wall_seconds": 0}
    assert limited.history[-1] | untimed == fixed.history[-1] | untimed
    assert limited.is_finished and torch.equal(limited.params, fixed.params)
    assert "budget" not in capsys.readouterr().err


def test_only_seconds_allow_for_rounding():
    assert CostBudget("sim_seconds", 0.8).is_spent(0.7 + 0.1)
    assert not CostBudget("uplink_bytes", 1e12).is_spent(10**12 - 1)


@pytest.mark.extended
@pytest.mark.parametrize(
    "method",
    [
        strategies.adacomm(0.1, 8, block=1, loss="train_loss"),
        strategies.fedasync(0.1, 8),
        fedlocal.Method(lr=0.1, period=8),
    ],
)
def test_a_later_limit_continues_exactly(method, tmp_path, capsys):
    def train_until(seconds, **options):
        return train(method, every=2, goal=Goal("sim_seconds", seconds), **options)

    assert len(train_until(0.01, resume=tmp_path / "run").history) == 1
    assert torch.equal(train_until(0.8, resume=tmp_path / "run").params, train_until(0.8).params)
    train_until(0.01, resume=tmp_path / "run")
    assert "more than its budget of sim_seconds=0.01" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"target": 0}, "goal.target of sim_seconds must be"),
        ({"target": 1, "mode": "min"}, "only grows, so its goal is a budget"),
        ({"patience": 2}, "only grows, so its goal is a budget"),
    ],
)
def test_an_impossible_budget_is_refused(options, message):
    with pytest.raises(ValueError, match=message):
        Goal("sim_seconds", **options)


@pytest.mark.extended
def test_privacy_refuses_a_budget(cli):
    outcome = cli(*TIMED, "goal.target=1", "privacy=client")
    assert outcome.code and "the costs of the sampled clients" in outcome.err


def test_a_search_does_not_optimize_the_budget():
    goal = Goal("sim_seconds", 1)
    best = KeepBest("test_loss", "min")
    job = build(composed("dataset.validation_fraction=0.1"))
    for keep_best, metric in ((None, ("validation_accuracy", "max")), (best, best)):
        sim = replace(job.simulation, goal=goal, keep_best=keep_best)
        assert choose_search_metric(sim, job.public_sets, True) == metric
    for column, direction in (("null", "maximize"), ("test_loss", "minimize")):
        cfg = composed("goal.metric=sim_seconds", "goal.target=1", f"checkpoint.best={column}")
        assert choose_search_direction("sim_seconds", "auto", _root_=cfg) == direction


@pytest.mark.extended
def test_a_report_ranks_only_the_runs_near_their_budget(cli, here):
    # A round takes 0.1 + H / 100 seconds, and 0.0052 for its bytes.
    sweep = "-m", "hydra.sweep.dir=sweep", "H=1,10,80"
    outcome = cli(*sweep, *TIMED, "goal.target=1", "rounds=6")
    assert outcome.code == 0, outcome.err
    assert outcome.err.count("of its budget of sim_seconds=1; give more rounds") == 1
    runs = [read_run(here / "sweep" / name) for name in "012"]
    assert [len(run.history) for run in runs] == [6, 5, 2]
    report = build_report(runs, ReportOptions())
    samples = Results(report.groups).summarize(Measure("train_loss"))
    assert [one.is_rankable for one in samples] == [False, True, False]
    assert "spent 69 to 181 % of it" in " ".join(report.run_table_notes)
    assert "goal" not in report.target_reason
    (best,) = build_report(runs, ReportOptions(best=["H"], by="train_loss")).groups
    assert best.all_settings["H"] == "10"
    with pytest.raises(ValueError, match="a budget of simulated seconds limited"):
        build_report(runs, ReportOptions(clock={"latency_seconds": 1.0}))


@pytest.mark.extended
def test_stacked_runs_end_in_their_own_rounds_of_a_larger_budget(cli, here, summary):
    sweep = "-m", "hydra/launcher=stacked", "hydra.sweep.dir=sweep"
    outcome = cli(*sweep, *TIMED, "clock.seconds_per_step=0.01,0.04", "goal.target=0.4")
    assert outcome.code == 0 and "one by one" not in outcome.out + outcome.err
    outcome = cli("resume=sweep", "goal.target=1")
    assert outcome.code == 0, outcome.err
    # Both had ended between two evaluations, so their jobs start again.
    fast, slow = (read_rows(here / "sweep" / name) for name in "23")
    assert [row["round"] for row in fast if row["train_loss"]] == [5]
    assert [row["round"] for row in slow if row["train_loss"]] == [2]
    assert fast[-1]["train_loss"] == pytest.approx(summary(*TIMED, "goal.target=1")["train_loss"])


def test_a_mean_curve_ends_at_the_budget(tmp_path):
    def create_run(*seconds):
        rows = [{"round": n, "sim_seconds": s, "loss": 1} for n, s in enumerate(seconds, start=1)]
        summary = {"cost_budget": {"column": "sim_seconds", "limit": 4}}
        return FinishedRun(label="", folder=tmp_path, summary=summary, history=rows)

    group = Group("", {}, (create_run(2, 4), create_run(1, 2, 3, 4)))
    assert compute_learning_curve(group, "loss", AXES["seconds"]).x == [1.5, 3, 3.5, 4]
