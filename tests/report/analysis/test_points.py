"""--at reads runs as if they had ended at a point, and --last averages their last evaluations."""

import random
from pathlib import Path

import pandas as pd
import pytest

from fedlocal import read_rows
from fedlocal.report.command import main as report
from tests.support.choices import FUZZ
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture
from tests.support.report.folders import amended
from tests.support.report.plans import HandMadeSweep, read_columns

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("no_drawing")]

RUN = ("model=logistic", "K=2", "dataset.validation_fraction=0.1", "evaluate.every=1")
# Options that a short run and a long one share.
EXTRAS = [
    "",
    "checkpoint.best=validation_loss lr=8",
    "baselines=true",
    "goal.target=0.6",
    "goal.patience=1 lr=8",
    "uplink=topk clock.latency_seconds=5ms",
    "evaluate.clients=true",
]
# One for each of these, and one with baselines of jobs in rounds.
QUICK_SEEDS = (*range(len(EXTRAS)), 16)


@pytest.fixture
def sweep(here):
    return HandMadeSweep(here / "s")


def read_at(sweep, keys, *options):
    report([sweep.save(), *options, "--out", "o"])
    return read_columns("o/groups.csv", keys)


def read_results(file):
    frame = pd.read_csv(file).filter(regex="^(?!wall_)")
    return frame.sort_values([key for key in ("strategy", "H") if key in frame], ignore_index=True)


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(seed, marks=[] if seed in QUICK_SEEDS else [pytest.mark.slow])
        for seed in range(28 * FUZZ)
    ],
)
def test_a_long_sweep_read_at_a_point_equals_a_short_one(cli, seed):
    rng = random.Random(seed)
    extra = EXTRAS[seed % len(EXTRAS)]
    axis, short = rng.choice([("steps", rng.randint(3, 9)), ("rounds", rng.randint(2, 4))])
    given = [*RUN, *extra.split(), f"strategy=fedavg,{rng.choice(['vrl_sgd', 'scaffold'])}"]
    given += [f"H={rng.randint(1, 3)}", "seed=0,1"]
    assert cli("-m", *given, f"{axis}={short}", "hydra.sweep.dir=short").code == 0
    assert cli("-m", *given, f"{axis}={2 * short},{3 * short}", "hydra.sweep.dir=long").code == 0
    report(["long", "--at", f"{axis}={short}", "--out", "o"])
    for name in ("groups.csv", "target.csv"):
        found, expected = read_results(f"o/{name}"), read_results(f"short/{name}")
        pd.testing.assert_frame_equal(found, expected, check_like=True)
    assert not Path("o/by_client.md").exists() and not Path("o/clients.png").exists()


def test_a_tuned_sweep_chooses_as_a_short_one_does(cli):
    given = [*RUN, "strategy=fedavg,vrl_sgd", "H=2", "lr=0.1,0.3,1", "tune=lr", "tune_seeds=1"]
    assert cli(*given, "steps=4", "hydra.sweep.dir=short").code == 0
    assert cli(*given, "steps=16", "hydra.sweep.dir=long").code == 0
    report(["long", "--at", "steps=4", "--out", "o"])
    found, short, long = (
        read_columns(f"{name}/chosen_values.csv", "strategy lr chosen score")
        for name in ("o", "short", "long")
    )
    assert found == short != long


def test_the_first_table_can_be_printed_after_a_sweep_was_extended(cli):
    given = [*RUN, "strategy=fedavg,vrl_sgd", "H=2", "lr=0.1,0.3,1", "tune=lr", "tune_seeds=1"]
    assert cli(*given, "steps=4", "hydra.sweep.dir=s").code == 0
    first = read_results("s/groups.csv")
    assert cli("resume=s", "steps=16").code == 0
    assert sorted(read_columns("s/groups.csv", "steps n")) == ["16,1", "16,1", "4,1", "4,1"]
    report(["s", "--at", "steps=4", "--out", "o"])
    pd.testing.assert_frame_equal(read_results("o/groups.csv"), first, check_like=True)


def test_seconds_are_read_as_under_a_budget(cli):
    given = [*RUN, "H=1,4", "rounds=8"]
    budget = "goal.metric=sim_seconds", "goal.target=0.5"
    assert cli("-m", *given, *budget, "hydra.sweep.dir=short").code == 0
    assert cli("-m", *given, "hydra.sweep.dir=long").code == 0
    report(["long", "--at", "seconds=0.5", "--out", "o"])
    keys = "H round test_accuracy sim_seconds uplink_bytes"
    assert read_columns("o/groups.csv", keys) == read_columns("short/groups.csv", keys)
    assert "are not ranked" in Path("o/groups.md").read_text()


def test_a_schedule_of_another_length_is_marked(cli):
    assert cli("-m", *RUN, "rate=constant,cosine", "rounds=2,4", "hydra.sweep.dir=s").code == 0
    for rounds, caveat in (2, ""), (3, "other_schedule"), (4, ""):
        report(["s", "--at", f"rounds={rounds}", "--out", "o"])
        found = read_columns("o/groups.csv", "rate round caveats")
        assert found == [f"constant,{rounds},", f"cosine,{rounds},{caveat}"]


def test_a_point_is_never_interpolated(sweep):
    sweep.add_cell("strategy=a", (0.5, 0.6, 0.7), (0.5, None, 0.7))
    sweep.add_cell("strategy=b", (0.5, None, 0.7))
    sweep.add_cell("strategy=c", (0.5,))
    sweep.add_cell("strategy=d", (0.5,), None)
    amended(sweep.folder / "4", divergence="lr")
    # Each round exchanges 8000 bytes.
    for point in "rounds=2", "steps=11", "bytes=16e3":
        assert read_at(sweep, "strategy n test_accuracy caveats", "--at", point) == [
            "a,1,0.6,no_evaluation",
            "d,1,nan,diverged unfinished",
            "b,0,,no_evaluation",
            "c,0,,no_evaluation",
        ]


def test_a_later_divergence_does_not_count(sweep):
    sweep.add_cell("strategy=a", (0.5, 0.6, 0.7))
    amended(sweep.folder / "0", divergence="lr")
    assert read_at(sweep, "test_accuracy caveats", "--at", "rounds=2") == ["0.6,"]


def test_each_point_has_its_own_choice(sweep):
    fast, slow = (0.5, 0.6, 0.6, 0.6), (0.1, 0.2, 0.7, 0.8)
    finals = {1: (0.51, 0.61, 0.62, 0.63), 0.1: (0.11, 0.21, 0.71, 0.81)}
    sweep.add_tuned_cell("strategy=a steps=40", {0.1: slow, 1: fast}, finals)
    sweep.add_tuned_cell("strategy=b steps=40", {0.1: slow, 1: fast}, {0.1: finals[0.1]})
    keys = "strategy steps lr test_accuracy caveats"
    assert read_at(sweep, keys, "--at", "steps=20") == [
        "a,20,1,0.61,grid_edge",
        "b,20,1,,unfinished",
    ]
    assert read_columns("o/chosen_values.csv", "lr score") == ["0.1,0.2", "1,0.6"]
    sweep.add_tuned_cell("strategy=b steps=20", {0.1: slow[:2], 1: fast[:2]}, {1: (0.4, 0.65)})
    assert read_at(sweep, "strategy test_accuracy", "--at", "steps=20") == ["a,0.61", "b,0.65"]
    assert read_at(sweep, "strategy test_accuracy", "--at", "steps=10") == ["a,0.51", "b,0.4"]
    assert read_at(sweep, "strategy lr", "--at", "steps=30") == ["a,0.1", "b,0.1"]


def test_another_clock_times_the_rounds_up_to_a_point(sweep):
    sweep.add_cell("strategy=a", (0.5, 0.6, 0.7, 0.8))
    (half,) = read_at(sweep, "sim_seconds", "--at", "rounds=2", "--latency", "1s")
    assert [f"{2 * float(half):g}"] == read_at(sweep, "sim_seconds", "--latency", "1s")


def test_the_last_evaluations_are_averaged(sweep):
    sweep.add_cell("strategy=a", (0.1, 0.2, None, 0.4, None, 0.9))
    sweep.add_cell("strategy=b", (None, None, None, 0.3, None, 0.5))
    keys = "round test_accuracy caveats"
    assert read_at(sweep, keys, "--last", "3") == ["6,0.5,", "6,0.4,no_evaluation"]
    options = "--last", "2", "--at", "rounds=4", "--table", "t.md", "--columns", "test_accuracy"
    assert read_at(sweep, keys, *options) == ["4,0.3,", "4,0.3,no_evaluation"]
    text = Path("o/t.md").read_text()
    assert "0.3 ∅" in text and "reaches rounds=4" in text and "last 2 evaluations" in text


def test_the_mean_replaces_the_best_round(cli):
    assert cli(*RUN, "rounds=12", "checkpoint.best=validation_loss", "hydra.run.dir=r").code == 0
    report(["r", "--last", "10", "--out", "o"])
    expected = pd.DataFrame(read_rows(Path("r"))).test_accuracy[-10:].mean()
    assert pd.read_csv("o/summary.csv").test_accuracy[0] == pytest.approx(expected)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--at epochs=3", "--at must be steps, rounds, bytes or seconds"),
        ("--at steps=nan", "with a positive number"),
        ("--at rounds=1.5", "must be a whole number"),
        ("--at steps=20", "the nearest evaluations are at steps=10 and steps=30"),
        ("--at seconds=1 --latency 1s", "reads the runs' own clock"),
        ("--last 0", "--last must be at least 1"),
    ],
)
def test_refusals(sweep, capsys, options, message):
    sweep.add_cell("strategy=a", (0.5, None, 0.7))
    with pytest.raises(SystemExit, match="2"):
        report([sweep.save(), *options.split()])
    assert message in capsys.readouterr().err
