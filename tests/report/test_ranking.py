"""The ranking by time to a target, its sentences, and the winner's command."""

import csv
import json
import shlex
from collections import defaultdict
from math import nan
from statistics import mean

import pytest
import torch

import fedlocal
from fedlocal import read_runs
from fedlocal.report.analysis import metrics
from fedlocal.report.command import main
from fedlocal.report.ranking import build_answer
from fedlocal.report.report import ReportOptions, build_report
from strategies import fedavg
from tests.support.report import tables
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture
from tests.support.report.folders import amended, cells, method_folder, run_folder
from tests.support.report.stopped_runs import stopped  # noqa: F401 - a fixture

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("no_drawing")]

GOAL = {"goal": {"metric": "test_accuracy", "target": 0.9, "mode": "auto", "stop": True}}


def add_runs(sweep, method, rounds, *overrides, length=12, every=1, config=GOAL):
    """Add a run for each seed, which is at the target from its round on; 99 misses it."""
    for seed, first in enumerate(rounds):
        scores = [0.95 if number >= first else 0.5 for number in range(1, length + 1)]
        scores = [x if number % every == 0 else None for number, x in enumerate(scores, 1)]
        method_folder(sweep, method, *overrides, f"seed={seed}", accuracies=scores, config=config)


@pytest.fixture
def show(tmp_path, capsys):
    def report(*options, folder=tmp_path):
        capsys.readouterr()
        main([str(folder), *options])
        return capsys.readouterr().out

    return report


def read_plainly(sweep, target):
    """Return the seconds, rounds and bytes of each run that reached the target, and the runs."""
    hits, counts = defaultdict(list), defaultdict(int)
    for folder in sweep.glob("[0-9]*"):
        config = json.loads((folder / "origin.json").read_text())["config"]
        rows = [*csv.DictReader((folder / "metrics.csv").read_text().splitlines())]
        is_finished = (folder / "summary.json").exists()
        key = f"{config['lr']:g}", str(config["H"]), "" if is_finished else f"round {len(rows)}"
        counts[key] += 1
        good = [row for row in rows if float(row["test_accuracy"] or nan) >= target]
        if good and rows[-1]["train_loss"] != "nan":
            sent = float(good[0]["uplink_bytes"]) + float(good[0]["downlink_bytes"])
            hits[key].append((float(good[0]["sim_seconds"]), int(good[0]["round"]), sent / 1e3))
    return hits, counts


def test_the_ranking_equals_a_plain_reading_of_the_metrics(stopped, here, show):  # noqa: F811
    sweep = "-m model=logistic K=2 H=2,10 lr=0.001,0.5,1e+39 seed=0,1,2 hydra.sweep.dir=sweep"
    stopped(*sweep.split(), "partition=iid")
    printed = show("--target", "0.8", "--html", folder=here / "sweep")
    header, *rows = cells(here / "sweep/target.md")
    assert header == ["lr", "H", "unfinished", "simulated seconds", "rounds", "kB", "reached"]
    hits, counts = read_plainly(here / "sweep", 0.8)
    assert sorted(tuple(row[:3]) for row in rows) == sorted(counts)
    order = []
    for *key, seconds, rounds, sent, reached in rows:
        found, count = hits[tuple(key)], counts[tuple(key)]
        assert reached.startswith(f"{len(found)} of {count}")
        assert ("diverged" in reached) == (key[0] == "1e+39")
        if len(found) < count:
            assert (seconds, rounds, sent) == ("-", "-", "-")
            order.append((2, 0))
            continue
        expected = [*map(mean, zip(*found, strict=True))]
        for cell, value in zip((seconds, rounds, sent), expected, strict=True):
            shown = cell.strip("*").split()[0]
            assert shown == f"{value:.{len(shown.partition('.')[2])}f}"
        order.append((bool(key[2]), expected[0]))
    assert order == sorted(order) and {kind for kind, _ in order} == {0, 1, 2}
    assert f"Fastest: lr = {rows[0][0]} (H = {rows[0][1]})" in printed
    page = (here / "sweep/report.html").read_text().split('<section id="ranking">')[1]
    on_page = tables.cells(page.split("</section>")[0])
    assert on_page == [[text.strip("*") for text in row] for row in (header, *rows)]


def test_the_last_line_runs_the_winner_on_the_reported_link(cli, here, show):
    (here / "mine/experiment").mkdir(parents=True)
    (here / "mine/experiment/small.yaml").write_text("# @package _global_\nK: 2\nsteps: 60\n")
    given = "model=logistic partition=iid goal.target=0.8 +per_strategy.fedavg.lr=0.5"
    swept = "experiment=small strategy=fedavg,vrl_sgd H=2,10 seed=0,1 clock.latency_seconds=0"
    outcome = cli("-m", "--config-dir", "mine", *f"{given} {swept} hydra.sweep.dir=s".split())
    assert "0 ms latency" in outcome.out and " H=2 " in outcome.out.splitlines()[-1]
    printed = show("--latency", "1s", "--bandwidth", "20Mbit", folder=here / "s")
    assert "Clock: 20 Mbit/s, 1000 ms latency, 10 ms per step; assumed" in printed
    program, *arguments = shlex.split(printed.splitlines()[-1])
    assert program == "fedlocal" and not any("seed" in one for one in arguments)
    assert cli(*arguments, "hydra.run.dir=again").code == 0
    again, first = (json.loads((here / x / "summary.json").read_text()) for x in ("again", "s/6"))
    assert again["params_sha256"] == first["params_sha256"]
    replayed = csv.DictReader((here / "s-replayed/summary.csv").read_text().splitlines())
    seconds = [*replayed][6]["sim_seconds"]
    assert again["sim_seconds_to_target"] == pytest.approx(float(seconds))


@pytest.mark.parametrize(
    ("fast", "slow", "sentence"),
    [
        ([2], [4], "b, in 0.4032 s. It leads a by 0.4032 s (50%); one seed cannot tell"),
        ([2, 3, 2], [8, 8, 9], "; 3 seeds tell them apart"),
        ([2, 8, 2], [8, 3, 4], "; 3 seeds cannot tell them apart"),
        ([2, 2, 2], [4, 4, 4], "; all 3 seeds give this lead, but are too few"),
        ([3, 2], [2, 3], "It ties with"),
        ([9, 9], [1, 99], "Fastest: b, in 1.814 s. No other configuration"),
        ([1, 99], [99, 99], "No configuration reached the target in all of its runs."),
        ([99], [99], "No configuration reached the target."),
    ],
)
def test_a_sentence_names_the_winner_and_its_lead(tmp_path, show, fast, slow, sentence):
    add_runs(tmp_path, "a", slow)
    add_runs(tmp_path, "b", fast)
    printed = show().replace("\n", " ")
    assert sentence in printed and "too rare" not in printed
    assert sentence in (tmp_path / "target.md").read_text()


@pytest.mark.parametrize(("slow", "warns"), [(4, True), (12, False)])
def test_rare_evaluations_warn_only_if_they_could_change_the_order(tmp_path, show, slow, warns):
    add_runs(tmp_path, "a", [slow], every=6)
    add_runs(tmp_path, "b", [5])
    assert ("too rare" in show()) == warns


def test_a_short_run_that_missed_is_last_and_might_still_win(tmp_path, show):
    add_runs(tmp_path, "a", [99, 1, 1], length=2)
    add_runs(tmp_path, "b", [5, 6, 7])
    assert "1 configuration ended sooner without reaching the target" in show()
    assert [row[-1] for row in cells(tmp_path / "target.md")] == ["reached", "3 of 3", "2 of 3"]


@pytest.mark.parametrize("goal", ["goal.target=0.5", "goal.metric=train_loss goal.target=2"])
def test_another_target_warns_of_stopped_runs_and_enters_the_command(cli, here, show, goal):
    cli(*f"-m model=logistic K=2 partition=iid H=2,10 steps=40 {goal} hydra.sweep.dir=s".split())
    assert "2 runs stopped at another goal.target" in show("--target", "0.99", folder=here / "s")
    _, *arguments = shlex.split(show("--target", "0.2", folder=here / "s").splitlines()[-1])
    assert cli(*arguments, "hydra.run.dir=again").code == 0
    goal = json.loads((here / "again/summary.json").read_text())["config"]["goal"]
    assert (goal["metric"], goal["target"]) == ("test_accuracy", 0.2)


def test_a_run_without_the_targets_metric_is_not_said_to_have_another_target(cli, here, show):
    sweep = "-m model=logistic K=2 strategy=fedavg,local_only rounds=5 goal.target=0.2"
    assert cli(*sweep.split(), "goal.metric=test_accuracy", "hydra.sweep.dir=s").code == 0
    assert json.loads((here / "s/1/summary.json").read_text())["rounds_to_target"] is not None
    assert "another goal.target" not in show(folder=here / "s")


def test_a_sweep_with_local_only_aims_at_the_clients_accuracy(cli, here):
    sweep = "-m model=logistic K=2 strategy=fedavg,local_only rounds=5 goal.target=0.2"
    assert cli(*sweep.split(), "hydra.sweep.dir=s").code == 0
    for job in "01":
        summary = json.loads((here / "s" / job / "summary.json").read_text())
        assert summary["config"]["goal"]["metric"] == "client_accuracy_mean"
        assert summary["rounds_to_target"] == 1


def test_without_any_time_the_table_has_the_best_scores(tmp_path, show):
    add_runs(tmp_path, "a", [99, 99])
    add_runs(tmp_path, "b", [99, 3])
    assert "means" not in show()
    assert cells(tmp_path / "target.md") == [
        ["method", "best test accuracy of a run", "reached"],
        ["b", "0.95", "1 of 2"],
        ["a", "0.5", "0 of 2"],
    ]


def test_a_sweep_that_diverged_says_so(tmp_path, show):
    add_runs(tmp_path, "a", [1])
    amended(tmp_path / "0", divergence="the model is not finite")
    printed = show()
    assert "No configuration reached the target." in printed and "0 of 1, 1 diverged" in printed


@pytest.mark.parametrize(("sizes", "has_table"), [((2, 3), True), ((2, 3, 4, 5, 6), False)])
def test_each_condition_has_its_own_winner(tmp_path, show, sizes, has_table):
    for size in sizes:
        for period in (5, 10):
            add_runs(tmp_path, "a", [size if period == 10 else 3], f"K={size}", f"H={period}")
    printed = show()
    winners = [line.split(", in")[0] for line in printed.splitlines() if "Fastest" in line]
    assert winners == [f"[K = {size}] Fastest: H = {10 if size == 2 else 5}" for size in sizes]
    assert ("simulated seconds" in printed, "target.md" in printed) == (has_table, not has_table)
    assert (tmp_path / "target.md").read_text().count("**") == 2 * len(sizes)


@pytest.mark.parametrize(
    ("goal", "has_ranking", "has_final_values"),
    [
        ({}, True, False),
        ({"metric": "train_loss", "target": 0.1}, True, False),
        ({"stop": False}, True, True),
        ({"target": None}, False, True),
        ({"metric": "sim_seconds", "target": 2}, False, True),
    ],
)
def test_only_a_stated_score_gives_a_ranking(tmp_path, show, goal, has_ranking, has_final_values):
    for method, first in (("a", 4), ("b", 2)):
        add_runs(tmp_path, method, [first], config={"goal": GOAL["goal"] | goal})
    printed = show()
    assert ("Fastest: b" in printed, "wall s" in printed) == (has_ranking, has_final_values)
    assert (tmp_path / "target.png").exists() == has_ranking
    assert "Fastest" not in show("--columns", "test_accuracy")


def test_results_from_python_have_a_clock_and_no_command(tmp_path, show):
    data = torch.eye(4), torch.arange(4)
    clock = fedlocal.Clock(bandwidth_bytes=[1e5, 2.5e6])
    for period in (1, 2):
        method = fedavg(5.0, period)
        result = fedlocal.simulate(
            torch.nn.Linear(4, 4), [data] * 2, method, 3, test=data, clock=clock, progress=False
        )
        result.save(tmp_path / str(period), H=period)
    printed = show("--target", "0.5")
    assert "Clock: [0.8, 20] Mbit/s, 50 ms latency, 10 ms per step; assumed" in printed
    assert "Fastest: H = " in printed and "To run" not in printed


def test_a_fitted_clock_is_not_called_assumed(tmp_path, show):
    path = tmp_path / "clock.json"
    path.write_text(json.dumps({"seconds_per_step": 0.015, "bandwidth_bytes": 1.25e7}))
    add_runs(tmp_path, "a", [2])
    config = json.loads((tmp_path / "0/summary.json").read_text())["config"]
    clock = {"_target_": "fedlocal.read_clock", "path": str(path)}
    amended(tmp_path / "0", config=config | {"clock": clock})
    assert f"Clock: 100 Mbit/s, 15 ms per step; fitted in {path}." in show()


def test_the_work_of_a_ranking_grows_linearly(tmp_path, monkeypatch):
    looks = []
    monkeypatch.setattr(metrics, "_has_personal_parameters", lambda run: bool(looks.append(run)))
    counts = []
    for size in (4, 20):
        for index in range(size):
            run_folder(tmp_path / f"{size}/{index}", f"lr={index + 1}")
        build_answer(build_report(read_runs([tmp_path / str(size)]), ReportOptions(target=0.8)))
        counts.append(len(looks) - sum(counts))
    assert counts[1] == 5 * counts[0] > 0
