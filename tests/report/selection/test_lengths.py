"""Reports keep different schedules apart, and compare own learning rates and capped runs."""

import csv
import re
import shutil
from pathlib import Path

import pytest

from fedlocal.jobs.stored_settings import StoredRun, select_fixed_keys
from fedlocal.report.command import main as report
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture
from tests.support.report.folders import amended, cells, method_folder

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("no_drawing")]

SWEEP = ("-m", "model=logistic", "K=2", "H=3", "partition=iid", "hydra.sweep.dir=sweep")
GOAL = {"goal": {"stop": True, "target": 0.8, "metric": "test_accuracy"}}


def rows(path: Path) -> list[dict[str, str]]:
    with path.open(newline="") as file:
        return [*csv.DictReader(file)]


def pairs(folder: Path, *options: str) -> set[frozenset[str]]:
    """Return the contenders that `--compare` puts side by side."""
    report([str(folder), "--compare", *options])
    return {frozenset((row["a"], row["b"])) for row in rows(folder / "comparison.csv")}


def bold(folder: Path, *options: str) -> list[list[str]]:
    """Return the settings of the rows with a bold accuracy."""
    table = folder / "table.md"
    report([str(folder), "--table", str(table), "--columns", "test_accuracy", *options])
    return [row[:-1] for row in cells(table)[1:] if row[-1].startswith("**")]


@pytest.fixture
def grown(cli, here, monkeypatch):
    """Extend a sweep of one method as 0.10 did, and add another method to it."""
    list_changes = StoredRun.list_changes

    def list_free_changes(*arguments):
        changes = list_changes(*arguments)
        return [key for key in changes if key not in select_fixed_keys(changes)]

    monkeypatch.setattr(StoredRun, "list_changes", list_free_changes)

    def grow(*settings: str, first: str = "local_sgd") -> Path:
        assert cli(*SWEEP, *settings, f"strategy={first}", "rounds=2").code == 0
        added = "muloco" if first == "diloco" else "fedavg"
        outcome = cli(*SWEEP, *settings, f"strategy={first},{added}", "rounds=4")
        assert outcome.code == 0, outcome.err
        assert cli("resume=sweep", "without.rounds=2").code == 0
        return here / "sweep"

    return grow


@pytest.mark.parametrize(
    ("given", "first", "kept"),
    [
        pytest.param("rate=cosine", "local_sgd", "rate.rounds=2", marks=pytest.mark.slow),
        pytest.param(
            "rate=warmup_cosine rate.steps=2",
            "local_sgd",
            "rate.rate.rounds=2",
            marks=pytest.mark.slow,
        ),
        pytest.param("rate=step", "local_sgd", "rate.at=[1,2]", marks=pytest.mark.slow),
        pytest.param("rate=inverse_time", "local_sgd", "rate.shift=6", marks=pytest.mark.slow),
        pytest.param("outer_rate=cosine", "diloco", "outer_rate.rounds=2", marks=pytest.mark.slow),
        pytest.param("period=switch", "local_sgd", "period.at=1", marks=pytest.mark.slow),
        ("rate=step period=switch", "local_sgd", "period.at=1 rate.at=[2,3]"),
        (
            "rate=warmup_cosine rate.steps=2 outer_rate=cosine",
            "diloco",
            "rate.rate.rounds=2 outer_rate.rounds=2",
        ),
        pytest.param("seed=0", "post_local_sgd", "strategy.switch_round=1", marks=pytest.mark.slow),
        ("rate=inverse_time", "post_local_sgd", "strategy.switch_round=1 rate.shift=4"),
    ],
)
def test_an_extended_schedule_is_kept_apart(grown, capsys, given, first, kept):
    sweep = grown(*given.split(), first=first)
    assert [row["scheduled_for"] for row in rows(sweep / "summary.csv")] == ["2 rounds", ""]
    assert bold(sweep) == []
    capsys.readouterr()
    with pytest.raises(SystemExit):
        pairs(sweep, "strategy")
    err = capsys.readouterr().err
    assert all(one in err for one in kept.split()) and "--compare strategy,scheduled_for" in err
    keys = [one.partition("=")[0] for one in kept.split()]
    assert len(pairs(sweep, ",".join(["strategy", *keys]))) == 1


def test_names_and_missing_records_do_not_hide_a_schedule(grown):
    sweep = grown("rate=cosine", "name=${strategy._target_}")
    assert bold(sweep) == []
    shutil.rmtree(sweep / "0/.hydra")
    assert bold(sweep) == [] and rows(sweep / "groups.csv")[0]["scheduled_for"] == "2 rounds"


def test_an_extended_run_without_a_schedule_is_compared(grown):
    assert pairs(grown(), "strategy") == {frozenset(("local_sgd", "fedavg"))}


@pytest.mark.parametrize(("noise", "is_apart"), [("epsilon=8", True), ("noise=1", False)])
def test_noise_from_an_epsilon_is_a_schedule(tmp_path, noise, is_apart):
    for method, planned in (("a", 2), ("b", 3)):
        config = {"rounds": 3, "privacy": {"rounds": planned}}
        accuracies = (0.5, 0.6, planned / 4)
        method_folder(tmp_path, method, f"privacy.{noise}", config=config, accuracies=accuracies)
    assert bold(tmp_path) == ([] if is_apart else [["b"]])


def test_runs_that_were_extended_alike_are_compared(cli, here):
    for steps in (6, 12):
        given = "rate=cosine", "strategy=local_sgd,minibatch_sgd", f"steps={steps}"
        assert cli(*SWEEP, *given).code == 0
    assert pairs(here / "sweep", "strategy") == {frozenset(("local_sgd", "minibatch_sgd"))}


def test_given_schedules_are_compared_on_request_only(tmp_path, capsys):
    method_folder(tmp_path, "a", "rate=cosine", accuracies=(0.5,))
    method_folder(tmp_path, "b", "rate=constant", accuracies=(0.9,))
    assert bold(tmp_path) == [] and "different schedules (rate)" in capsys.readouterr().err
    assert bold(tmp_path, "--compare", "strategy,rate") == [["b", "constant"]]
    assert bold(tmp_path, "--compare", "rate") == [["constant", "b"]]


@pytest.mark.parametrize(
    ("runs", "best"),
    [
        # A learning rate for each method and period.
        ("a 5 0.1 0.6, b 5 0.1 0.7, c 5 0.3 0.9, a 9 0.2 0.8, b 9 0.1 0.7", ["5 c 0.3", "9 a 0.2"]),
        # A method that does not read the swept one, and overlapping grids.
        ("a 5 0.1 0.6, a 5 0.3 0.5, b 5 0.1 0.7, b 5 0.3 0.4, c 5 0.001 0.9", ["c 0.001"]),
        ("a 5 0.1 0.6, a 5 0.3 0.8, b 5 0.3 0.7, b 5 1 0.9", ["b 1"]),
        # A common grid has a best method for each value.
        ("a 5 0.1 0.6, a 5 0.3 0.8, b 5 0.1 0.7, b 5 0.3 0.4", ["0.1 b", "0.3 a"]),
    ],
)
def test_methods_with_their_own_learning_rates_are_compared(tmp_path, runs, best):
    for method, period, lr, accuracy in map(str.split, runs.split(", ")):
        method_folder(tmp_path, method, f"H={period}", f"lr={lr}", accuracies=(float(accuracy),))
    assert [" ".join(row) for row in bold(tmp_path)] == best


def capped(sweep: Path, method: str, cap: int, end: int, *more: str, **config) -> None:
    """Write a run that reaches its target in round `end`, if that is within the cap."""
    accuracies = (*[0.5] * (end - 1), 0.9)[:cap]
    given = f"rounds={cap}", *more
    folder = method_folder(sweep, method, *given, accuracies=accuracies, config=GOAL | config)
    amended(folder, rounds_to_target=end if end <= cap else None)


def test_runs_that_stopped_at_their_target_are_compared_under_any_cap(tmp_path):
    for seed, cap in enumerate((10, 20)):
        capped(tmp_path, "a", cap, 4, f"seed={seed}")
        capped(tmp_path, "b", 50, 2, f"seed={seed}")
    report([str(tmp_path), "--compare", "strategy", "--columns", "rounds", "--html"])
    (row,) = rows(tmp_path / "comparison.csv")
    assert (row["a"], row["b"], row["pairs"], row["difference"]) == ("b", "a", "2", "-2")
    assert [row["rounds"] for row in rows(tmp_path / "summary.csv")] == ["10", "50", "20", "50"]
    assert re.search("<tbody>\n.*font-weight: bold", (tmp_path / "report.html").read_text())


@pytest.mark.parametrize(("end", "best"), [(4, [["a"]]), (8, [])])
def test_a_run_that_missed_the_target_is_compared_within_its_cap_only(tmp_path, end, best):
    capped(tmp_path, "a", 20, end)
    capped(tmp_path, "b", 5, 9)
    assert bold(tmp_path) == best


def test_caps_that_set_a_schedule_stay_apart(tmp_path, capsys):
    for method, cap in (("a", 10), ("b", 20)):
        capped(tmp_path, method, cap, cap // 5, rate={"rounds": cap})
    with pytest.raises(SystemExit):
        pairs(tmp_path, "strategy")
    assert "rate.rounds depends on that limit" in capsys.readouterr().err


def test_a_sweep_over_caps_keeps_them(tmp_path):
    for cap in (10, 20):
        capped(tmp_path, "a", cap, 4)
    report([str(tmp_path)])
    assert [row["rounds"] for row in rows(tmp_path / "groups.csv")] == ["10", "20"]


def test_seeds_are_averaged_whatever_their_unused_privacy_rounds(tmp_path):
    for seed, planned in enumerate((2, 3)):
        config = {"rounds": 3, "privacy": {"rounds": planned}}
        amended(method_folder(tmp_path, "a", "privacy.noise=1", config=config), seed=seed)
    report([str(tmp_path)])
    with (tmp_path / "groups.csv").open(newline="") as file:
        assert [row["seeds"] for row in csv.DictReader(file)] == ["0 1"]
