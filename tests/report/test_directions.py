"""Goals, best rounds and reports agree on whether larger values of a metric are better."""

import csv

import pytest

import fedlocal
import strategies
from fedlocal.objective.metrics import TopK
from fedlocal.report.analysis.final_metrics import direction
from fedlocal.report.command import main as report
from fedlocal.rounds.goal import larger_is_better
from tests import ragged
from tests.report.folders import run_folder


def best(folder, *options):
    report([str(folder), "--compare", "lr", *options])
    with (folder / "comparison.csv").open(newline="") as file:
        return {row["a"] for row in csv.DictReader(file)}


def test_the_lowest_perplexity_wins(tmp_path):
    for lr, value in ((0.1, 30.0), (0.2, 10.0), (0.3, 20.0)):
        columns = dict.fromkeys(("test_perplexity", "validation_perplexity"), (value,))
        run_folder(tmp_path / str(lr), f"lr={lr}", accuracies=(0.5,), columns=columns)
    assert best(tmp_path, "--columns", "test_perplexity") == {"0.2"}
    report([str(tmp_path), "--best", "lr", "--by", "validation_perplexity"])
    with (tmp_path / "groups.csv").open(newline="") as file:
        assert [row["lr"] for row in csv.DictReader(file)] == ["0.2"]


@pytest.mark.parametrize("higher", [True, False])
def test_a_metric_of_the_user_declares_its_direction(tmp_path, higher):
    class Own(TopK):
        higher_is_better = higher

    clients, values = ragged.ragged_clients(), {}
    for lr in (0.0001, 0.5):
        # By its name, which has "round" in it, smaller values would be better.
        given = {"test": clients[2], "metrics": {"background": Own(1)}, "progress": False}
        result = fedlocal.simulate(ragged.small_model(), clients, strategies.fedavg(lr), 3, **given)
        result.save(tmp_path / str(lr), lr=lr)
        values[str(lr)] = result.history[-1]["test_background"]
    assert len({*values.values()}) == 2
    expected = (max if higher else min)(values, key=values.get)
    assert best(tmp_path, "--columns", "test_background") == {expected}


@pytest.mark.parametrize(
    ("column", "sign"),
    [
        *(("test_perplexity", -1), ("epsilon", -1), ("test_f1_loss", -1)),
        *(("test_r2", 1), ("client_macro_f1_mean", 1), ("test_background_accuracy", 1)),
    ],
)
def test_goals_and_reports_read_a_name_alike(column, sign):
    assert direction(column) == sign and larger_is_better(column) == (sign > 0)
