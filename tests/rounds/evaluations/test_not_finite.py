"""A model without predictions has no metrics, is never the best, and reaches no goal."""

from math import inf, isnan, nan

import numpy as np
import pytest
import sklearn.metrics as sk
import torch
from torch import nn
from torchmetrics.classification import MulticlassAccuracy

import fedlocal
from fedlocal import (
    AUROC,
    R2,
    BalancedAccuracy,
    BinaryCrossEntropy,
    Checkpointing,
    Evaluate,
    Goal,
    Guard,
    Loop,
    MacroF1,
    MeanAbsoluteError,
    MeanSquaredError,
    TopKAccuracy,
    Vmapped,
)
from fedlocal.api import prepare
from fedlocal.api.definition import Algorithm, Environment, Observation, Problem
from fedlocal.objective.losses import cross_entropy
from fedlocal.objective.metrics import Evaluated
from fedlocal.rounds.evaluations.extra_metrics import compute_metric
from fedlocal.rounds.progress import initial_progress
from fedlocal.runs.results.result_files import get_final_value_if_finite
from fedlocal.runs.trainers import run_to_completion
from fedlocal.slots.inner import step_rate
from strategies import fedavg, local_sgd
from tests.support.flower.rig import Rig
from tests.support.problems.ragged import ragged_clients, small_model
from tests.support.rounds.evaluated import evaluated


def right_share(outputs, targets):
    return (outputs.argmax(1) == targets).double().mean()


SCORES = np.random.default_rng(0).normal(size=(30, 3))
CLASSES = np.arange(30) % 3


@pytest.mark.parametrize("broken", [[nan, nan, nan], [0, nan, 0], [inf, inf, 0], [-inf] * 3])
def test_one_example_without_a_prediction_leaves_a_set_without_metrics(broken):
    scores = SCORES.copy()
    scores[4] = broken
    given = evaluated(scores, CLASSES)
    for metric in (TopKAccuracy(2), MacroF1(), BalancedAccuracy(), AUROC(), right_share):
        assert isnan(compute_metric(metric, given)), metric
    assert isnan(compute_metric(MulticlassAccuracy(3), given))
    # An example that the loss leaves out needs none.
    ignored = torch.tensor(CLASSES).index_fill(0, torch.tensor([4]), -100)
    expected = (np.delete(scores, 4, 0).argmax(1) == np.delete(CLASSES, 4)).mean()
    found = compute_metric(BalancedAccuracy(), evaluated(scores, ignored, nn.CrossEntropyLoss()))
    balanced = sk.balanced_accuracy_score(np.delete(CLASSES, 4), np.delete(SCORES, 4, 0).argmax(1))
    assert found == pytest.approx(balanced, abs=1e-12) and 0 < expected < 1


def test_infinite_scores_that_name_a_class_are_predictions():
    scores = SCORES.copy()
    scores[:, 2] = -inf  # A class that the model excludes.
    expected = (SCORES[:, :2].argmax(1) == CLASSES).mean()
    assert compute_metric(right_share, evaluated(scores, CLASSES)) == pytest.approx(expected)
    one, right = np.array([-inf, -1.0, 2.0, inf, 0.5]), np.array([0, 1, 1, 1, 0])
    for loss in (cross_entropy, BinaryCrossEntropy()):
        given = evaluated(one[:, None], right, loss)
        assert compute_metric(AUROC(), given) == pytest.approx(
            sk.roc_auc_score(right, [0, 1, 3, 4, 2])
        )
        assert compute_metric(MacroF1(), given) == pytest.approx(
            sk.f1_score(right, one > 0, average="macro")
        )
    assert isnan(compute_metric(MacroF1(), evaluated([[nan], [1.0]], [0, 1])))


def test_metrics_of_numbers_are_not_finite_where_outputs_are_not():
    numbers, wanted = np.arange(4.0), np.arange(4.0) ** 2
    for bad, expected in ((nan, (nan, nan, nan)), (inf, (inf, inf, -inf))):
        numbers[2] = bad
        found = [
            compute_metric(m, Evaluated(*map(torch.tensor, (numbers, wanted)), None))
            for m in (MeanSquaredError(), MeanAbsoluteError(), R2())
        ]
        assert np.array_equal(found, expected, equal_nan=True)


def diverging(**options):
    """A run whose step size is too large from the third of five rounds on."""
    strategy = fedavg(lr=step_rate(1e-3, at=[2], factor=1e41), period=5)
    first, *clients = ragged_clients()
    options = {"test": first, "guard": Guard("off"), **options}
    return fedlocal.simulate(small_model(), clients, strategy, rounds=5, **options)


def nansum(output, target):
    """Loss that leaves missing numbers out, and is 0 for a model that is NaN."""
    return torch.nansum((output - nn.functional.one_hot(target, 3)) ** 2) / len(target)


@pytest.mark.extended
@pytest.mark.parametrize("loss", [cross_entropy, nansum])
def test_a_model_that_is_not_finite_is_never_the_best(loss):
    options = {
        "loss": loss,
        "validation": ragged_clients()[1],
        "metrics": {"f1": MacroF1(), "mine": right_share, "theirs": MulticlassAccuracy(3)},
        "evaluate": Evaluate(clients=True, fine_tune_steps=1),
    }
    result = diverging(**options)
    assert result.params.isnan().all()
    sets = ("train_", "test_", "validation_", "client_")
    columns = [key for key in result.history[0] if key.startswith(sets) and key[-2:] != "_n"]
    columns = [key for key in columns if result.history[0][key] is not None]
    assert len(columns) > 50
    before, after = result.history[0], result.history[-1]
    assert np.isfinite([before[key] for key in columns]).all()
    assert np.isnan([after[key] for key in (*columns, "local_loss")]).all()
    assert all(isnan(one["accuracy"]) for one in result.client_scores)
    for column in ("local_loss", "test_loss", "validation_mine", "client_loss_mean"):
        mode = "max" if column == "validation_mine" else "min"
        best = diverging(**options, checkpoint=Checkpointing(best=column, mode=mode)).best
        assert best.params.isfinite().all(), column
    # Each client's right share is at least 0, so any prediction reaches this goal.
    worse = max(row["test_accuracy"] or 0 for row in result.history[:2]) + 1e-9
    ended = diverging(**options, goal=Goal(target=worse))
    assert ended.to_target["rounds_to_target"] is None and len(ended.history) == 5


def test_a_goal_counts_no_value_that_is_not_finite():
    rows = [{"test_r2": value} for value in (0.1, inf, nan, 0.05)]
    goal = Goal("test_r2", target=0.5, patience=3, mode="max")
    assert [goal.reached(row) for row in rows] == [False] * 4
    assert [goal.met(rows[: n + 1]) for n in range(4)] == [False, False, False, True]


def test_a_search_gets_no_value_of_a_model_that_is_not_finite():
    rows = [{"test_loss": value} for value in (0.5, nan, None)]
    assert (
        get_final_value_if_finite(rows, "test_loss") is None
        and get_final_value_if_finite(rows[:1], "test_loss") == 0.5
    )


class Root(nn.Sequential):
    """A model without a prediction for examples that begin with less than -100."""

    def forward(self, x):
        return super().forward(x) + 0 * (x[:, :1] + 100).sqrt()


@pytest.mark.extended
def test_a_client_without_predictions_leaves_the_clients_without_a_mean():
    clients = ragged_clients()
    tests = [(x.clone(), y) for x, y in clients]
    tests[2][0][3] = -1000
    sims = [
        prepare(
            Problem(Root(*small_model()), clients, client_test=tests),
            Algorithm(local_sgd(0.1, 3), 1, 6, 1.0, 3),
            Environment(runtime, "cpu", torch.float64),
            Observation(metrics={"theirs": MulticlassAccuracy(3, average="micro")}),
        )
        for runtime in (Loop(), Vmapped())
    ]
    rows = [run_to_completion(sim, initial_progress(sim)).history[-1] for sim in sims]
    rig = Rig(sims[0], 3)
    with rig.grid.use_run_identity():
        away = rig.over_nodes()
        rows += run_to_completion(away, initial_progress(away)).history
    for row in rows:
        for metric in ("accuracy", "theirs"):
            kinds = ("mean", "min", "p10", "worst10", "best10", "pooled")
            found = {key: row[f"client_{metric}_{key}"] for key in kinds}
            assert all(map(isnan, found.values())), found
        assert row["client_accuracy_n"] == 5
