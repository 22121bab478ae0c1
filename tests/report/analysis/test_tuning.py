"""--best: chosen on validation examples, reported on the test set."""

from itertools import product

import pandas as pd
import pytest

from fedlocal.report.analysis.tuning import choose_candidate
from fedlocal.report.command import main as report
from fedlocal.report.plan import Candidate, Cell, Plan, Project
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture
from tests.support.report.folders import amended, cells, method_folder

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("no_drawing")]


def tried(folder, method, lr, validation, test, *more):
    columns = {"validation_accuracy": (validation,)}
    return method_folder(folder, method, f"lr={lr}", *more, accuracies=(test,), columns=columns)


def table(folder, *options):
    given = ["--best", "lr", "--table", str(folder / "t.md"), "--columns", "test_accuracy"]
    report([str(folder), *given, *options])
    return cells(folder / "t.md")


def test_the_test_set_has_no_say(tmp_path, capsys):
    for lr, validation, test in ((0.1, 0.6, 0.99), (0.2, 0.7, 0.5), (0.3, 0.5, 0.9)):
        tried(tmp_path, "a", lr, validation, test)
        tried(tmp_path, "b", lr, 1 - validation, test - 0.1)
    assert table(tmp_path)[1:] == [["a", "0.2", "0.5"], ["b", "0.3", "**0.8 §**"]]
    assert "at the edge of the searched range for strategy=b: lr=0.3\n" in capsys.readouterr().err
    assert table(tmp_path, "--by", "test_accuracy")[1] == ["a", "0.1", "**0.99 §**"]
    assert "selects on test examples" in capsys.readouterr().err


def test_each_setting_chooses_by_the_seeds_that_all_values_have(tmp_path):
    for steps, good in ((5, 0.1), (20, 0.2)):
        for lr in (0.1, 0.2):
            tried(tmp_path, "a", lr, 0.5 + 0.1 * (lr == good), lr, f"H={steps}")
    tried(tmp_path, "a", 0.2, 0.99, 0.2, "H=5", "seed=1")
    assert table(tmp_path, "--across", "H") == [["H = 5", "H = 20"], ["0.1 §", "**0.2 §**"]]


def test_a_value_that_diverges_is_not_chosen(tmp_path):
    for seed in (0, 1):
        tried(tmp_path, "a", 0.1, 0.5, 0.5, f"seed={seed}")
        folder = tried(tmp_path, "a", 1, 0.9, 0.9, f"seed={seed}")
    amended(folder, divergence="lr")
    assert table(tmp_path)[1] == ["0.1", "0.5 §◊"]


def test_each_fold_chooses_for_itself(tmp_path):
    for fold, good in enumerate((0.1, 0.3)):
        for lr in (0.1, 0.3):
            validation = 0.5 + (0.1 + fold / 4) * (lr == good)
            folder = tried(tmp_path, "a", lr, validation, lr, f"dataset.fold={fold}")
            amended(folder, cross_validation={"fold": fold, "train": 9, "test": 9})
    assert table(tmp_path)[1] == ["0.1 or 0.3", "0.2 ± 0.1 §"]


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (["--best", "lr"], "dataset.validation_fraction"),
        (["--best", "H"], "--best must be"),
        (["--best", "lr", "--by", "charm"], "--by must be"),
        (["--by", "train_loss"], "give both"),
    ],
)
def test_refusals(tmp_path, capsys, options, words):
    for lr in (0.1, 0.2):
        method_folder(tmp_path, "a", f"lr={lr}")
    with pytest.raises(SystemExit):
        report([str(tmp_path), *options])
    assert words in capsys.readouterr().err


def test_choosing_a_decay_by_the_objective_gets_a_note(tmp_path, capsys):
    for decay in (0.1, 0.2):
        columns = {"train_objective": (decay,)}
        method_folder(tmp_path, "a", f"model.l2={decay}", accuracies=(0.5,), columns=columns)
    options = ["--best", "model.l2", "--by", "train_objective", "--table", str(tmp_path / "t.md")]
    report([str(tmp_path), *options])
    assert "favors a small model.l2" in capsys.readouterr().err


def stopped(folder, lr, scores, metric="validation_accuracy"):
    """A run that ends with its first score of 0.8 or more."""
    goal = {"goal": {"metric": metric, "target": 0.8, "stop": True}}
    columns = {"validation_accuracy": scores}
    run = method_folder(folder, "a", f"lr={lr}", accuracies=scores, columns=columns, config=goal)
    amended(run, rounds_to_target=len(scores) if scores[-1] >= 0.8 else None)


def test_at_a_target_the_time_decides_and_misses_follow_by_their_best_score(tmp_path):
    stopped(tmp_path, 0.1, (0.7, 0.3))
    stopped(tmp_path, 0.2, (0.6, 0.6))
    assert table(tmp_path)[1][0] == "0.1"
    stopped(tmp_path, 0.3, (0.1, 0.8))
    stopped(tmp_path, 0.4, (0.1, 0.2, 0.99))
    assert table(tmp_path)[1] == ["0.3", "0.8"]
    assert "time until the validation accuracy reaches" in (tmp_path / "t.md").read_text()


def test_runs_that_a_test_target_has_stopped_are_refused(tmp_path, capsys):
    stopped(tmp_path, 0.1, (0.7, 0.3), "test_accuracy")
    stopped(tmp_path, 0.2, (0.6, 0.9), "test_accuracy")
    with pytest.raises(SystemExit):
        table(tmp_path)
    assert "Add tune=lr" in capsys.readouterr().err


def test_a_later_seed_that_diverges_is_shown_and_selects_no_other_value(tmp_path):
    tried(tmp_path, "a", 0.1, 0.5, 0.5)
    tried(tmp_path, "a", 1, 0.9, 0.9)
    amended(tried(tmp_path, "a", 1, 0.9, 0.9, "seed=1"), divergence="lr")
    assert table(tmp_path)[1] == ["1", "diverged §"]
    assert pd.read_csv(tmp_path / "groups.csv").caveats[0] == "grid_edge diverged"


def test_zero_is_no_edge(tmp_path):
    for decay, score in ((0, 0.9), (0.1, 0.5)):
        tried(tmp_path, "a", 0.1, score, score, f"model.l2={decay}")
    assert table(tmp_path, "--best", "model.l2")[1] == ["0", "0.9"]


def test_caveats_reach_differences_and_latex(tmp_path):
    for method, lr, seed in product("ab", (0.1, 0.2), (0, 1)):
        tried(tmp_path, method, lr, lr, lr + (method == "a") / 2, f"seed={seed}")
    report([str(tmp_path), "--best", "lr", "--compare", "strategy"])
    assert pd.read_csv(tmp_path / "comparison.csv").caveats[0] == "grid_edge"
    for stem in ("comparison", "groups", "chosen_values"):
        latex = (tmp_path / f"{stem}.tex").read_text(encoding="utf-8")
        assert r"\rlap{$^\S$}" in latex and "% §: the chosen value is at the edge" in latex


@pytest.mark.parametrize(
    ("target", "metric", "chosen"),
    [
        ({}, None, "0.1"),
        ({"target": 0.6}, None, "0.2"),
        ({"target": 0.6}, "validation_loss", "0.2"),
        ({"target": 0.8}, None, "0.1"),
        ({"target": 0.4, "metric": "test_loss"}, "validation_loss", "0.2"),
        ({"target": 0.6, "metric": "test_loss", "mode": "max"}, "validation_loss", "0.1"),
    ],
)
def test_a_later_target_is_read_from_the_curves(tmp_path, target, metric, chosen):
    curves = {"0.1": (0.3, 0.5, 0.9), "0.2": (0.5, 0.7, 0.7)}
    for lr, curve in curves.items():
        columns = {"validation_accuracy": curve, "validation_loss": [1 - one for one in curve]}
        method_folder(tmp_path, "a", f"lr={lr}", columns=columns)
    cell = Cell([], [Candidate({"lr": lr}, [at]) for at, lr in enumerate(curves)], metric=metric)
    choice = choose_candidate(tmp_path, Plan(Project("."), target=target), cell)
    assert [one.values["lr"] for one in choice.trials] == [*curves]
    assert choice.best.values == {"lr": chosen}
