"""Metrics besides loss and accuracy, against scikit-learn and torchmetrics on the same outputs."""

import logging

import numpy as np
import pytest
import sklearn.metrics as sk
import torch
from torch import nn
from torchmetrics import SumMetric
from torchmetrics.classification import MulticlassAUROC, MulticlassF1Score

import fedlocal
from fedlocal import (
    AUROC,
    R2,
    BalancedAccuracy,
    BinaryCrossEntropy,
    Evaluate,
    MacroF1,
    MeanAbsoluteError,
    MeanSquaredError,
    TopKAccuracy,
)
from fedlocal.objective.metrics import Evaluated
from fedlocal.rounds.evaluations.extra_metrics import CustomMetrics, compute_metric
from tests.support.equal_weights import local_sgd
from tests.support.problems.ragged import ragged_clients, small_model
from tests.support.rounds.evaluated import evaluated

rng = np.random.default_rng(0)
SCORES, CLASSES = rng.normal(size=(200, 4)), rng.integers(0, 4, 200)
PREDICTED = SCORES.argmax(1)
SHARES = np.exp(SCORES) / np.exp(SCORES).sum(1, keepdims=True)
ONE, BINARY = rng.normal(size=200), rng.integers(0, 2, 200)
NUMBERS, WANTED = rng.normal(size=(50, 3)), rng.normal(size=(50, 3))


@pytest.mark.parametrize(
    "metric, expected",
    [
        (TopKAccuracy(2), sk.top_k_accuracy_score(CLASSES, SCORES, k=2)),
        (MacroF1(), sk.f1_score(CLASSES, PREDICTED, average="macro")),
        (BalancedAccuracy(), sk.balanced_accuracy_score(CLASSES, PREDICTED)),
        (AUROC(), sk.roc_auc_score(CLASSES, SHARES, multi_class="ovr")),
    ],
)
def test_metrics_of_classes(metric, expected):
    assert compute_metric(metric, evaluated(SCORES, CLASSES)) == pytest.approx(expected, abs=1e-12)
    # The same elements as tokens of 20 texts.
    tokens = evaluated(SCORES.reshape(20, 10, 4), CLASSES.reshape(20, 10))
    assert compute_metric(metric, tokens) == pytest.approx(expected, abs=1e-12)


def test_one_score_for_two_classes():
    given = evaluated(ONE[:, None], BINARY, BinaryCrossEntropy())
    expected = sk.f1_score(BINARY, ONE > 0, average="macro")
    assert compute_metric(MacroF1(), given) == pytest.approx(expected, abs=1e-12)
    expected = sk.roc_auc_score(BINARY, ONE)
    assert compute_metric(AUROC(), given) == pytest.approx(expected, abs=1e-12)
    both = evaluated(np.stack([-ONE, ONE], 1), BINARY)
    assert compute_metric(AUROC(), both) == pytest.approx(expected, abs=1e-12)


@pytest.mark.parametrize(
    "metric, expected",
    [
        (MeanSquaredError(), sk.mean_squared_error(WANTED, NUMBERS)),
        (MeanAbsoluteError(), sk.mean_absolute_error(WANTED, NUMBERS)),
        (R2(), sk.r2_score(WANTED, NUMBERS)),
    ],
)
def test_metrics_of_numbers(metric, expected):
    given = evaluated(NUMBERS, WANTED, nn.MSELoss())
    assert compute_metric(metric, given) == pytest.approx(expected, abs=1e-12)


def test_runs_that_predict_numbers_have_r2():
    x = torch.randn(30, 2, generator=torch.Generator().manual_seed(0))
    y = x.sum(1, keepdim=True) + 3
    given = nn.Linear(2, 1), [(x[:10], y[:10]), (x[10:20], y[10:20])], local_sgd(0.1, 2), 2
    how = {"loss": nn.MSELoss(), "device": "cpu"}
    result = fedlocal.simulate(*given, test=(x[20:], y[20:]), **how)
    predicted = result.model(x[20:]).detach()
    assert result.history[-1]["test_r2"] == pytest.approx(sk.r2_score(y[20:], predicted), abs=1e-5)
    assert "test_r2" not in fedlocal.simulate(*given, **how).history[-1]


def test_numbers_in_a_column_and_without_one_are_the_same():
    given = Evaluated(torch.tensor(NUMBERS[:, :1]), torch.tensor(WANTED[:, 0]), None)
    expected = ((NUMBERS[:, 0] - WANTED[:, 0]) ** 2).mean()
    assert compute_metric(MeanSquaredError(), given) == pytest.approx(expected, abs=1e-12)


def test_several_labels_of_an_example_are_averaged():
    right, scores = rng.integers(0, 2, (80, 3)), rng.normal(size=(80, 3))
    given = evaluated(scores, right.astype(float), BinaryCrossEntropy())
    expected = sk.f1_score(right, scores > 0, average="macro")
    assert compute_metric(MacroF1(), given) == pytest.approx(expected, abs=1e-12)
    assert compute_metric(AUROC(), given) == pytest.approx(
        sk.roc_auc_score(right, scores), abs=1e-12
    )
    each = [sk.balanced_accuracy_score(*pair) for pair in zip(right.T, scores.T > 0, strict=True)]
    assert compute_metric(BalancedAccuracy(), given) == pytest.approx(np.mean(each), abs=1e-12)
    right[:, 1] = 1
    with pytest.raises(ValueError, match="both values of every label, but label 1 has only one"):
        compute_metric(AUROC(), evaluated(scores, right.astype(float), BinaryCrossEntropy()))


def test_an_ignored_token_counts_in_no_metric():
    loss, targets = nn.CrossEntropyLoss(ignore_index=3), torch.tensor(CLASSES)
    kept = CLASSES != 3
    expected = sk.f1_score(CLASSES[kept], PREDICTED[kept], average="macro")
    found = compute_metric(MacroF1(), evaluated(SCORES, targets, loss))
    assert found == pytest.approx(expected, abs=1e-12)


def right_share(outputs, targets):
    outputs.zero_()[torch.arange(len(targets)), targets] = 1  # It may write to its copy.
    return (outputs.argmax(1) == targets).float().mean()


@pytest.mark.extended
def test_in_a_run_by_function_object_and_torchmetrics():
    test = ragged_clients()[2]
    result = fedlocal.simulate(
        small_model(),
        ragged_clients(),
        local_sgd(0.1, 3),
        rounds=2,
        test=test,
        validation=test,
        metrics={
            "mine": right_share,
            "f1": MacroF1(),
            "theirs": MulticlassF1Score(num_classes=3, average="macro"),
        },
    )
    row = result.history[-1]
    predicted = result.model(test[0]).argmax(1)
    assert row["test_mine"] == 1
    assert row["test_f1"] == pytest.approx(sk.f1_score(test[1], predicted, average="macro"))
    assert row["test_theirs"] == pytest.approx(row["test_f1"], abs=1e-6)
    for name in ("loss", "accuracy", "mine", "f1", "theirs"):
        assert row[f"validation_{name}"] == row[f"test_{name}"]


@pytest.mark.extended
def test_a_metric_that_fails_leaves_its_cells_empty_and_is_named_once(caplog):
    def broken(outputs, targets):
        raise KeyError("no such class\nand more")

    given = {"rows": lambda outputs, targets: outputs, "broken": broken, "none": lambda o, t: None}
    run = {"rounds": 3, "test": ragged_clients()[0], "metrics": given}
    with caplog.at_level(logging.WARNING, "fedlocal"):
        result = fedlocal.simulate(small_model(), ragged_clients(), local_sgd(0.1, 2), **run)
    assert all(row[f"test_{name}"] is None for row in result.history for name in given)
    assert [record.getMessage() for record in caplog.records] == [
        "round 1, test set: the metric rows has no value: TypeError: it returned a tensor [9, 3],"
        " and one number is needed; its cells stay empty where it fails",
        "round 1, test set: the metric broken has no value: KeyError: 'no such class\\nand more';"
        " its cells stay empty where it fails",
        "round 1, test set: the metric none has no value: TypeError: it returned None, and one"
        " number is needed; its cells stay empty where it fails",
    ]
    with pytest.raises(ValueError, match="round 1, test set: the metric rows has no value"):
        strict = Evaluate(strict=True)
        fedlocal.simulate(
            small_model(), ragged_clients(), local_sgd(0.1, 2), **run, evaluate=strict
        )


@pytest.mark.parametrize(
    "metrics, reason",
    [
        (
            {"loss": MeanSquaredError()},
            "the name 'loss' cannot be used; use letters, digits and underscores",
        ),
        ({"f 1": MeanSquaredError()}, "the name 'f 1' cannot be used"),
        (
            {"tuned_f1": MeanSquaredError()},
            "'tuned_f1' cannot be used; .* and no tuned_ at the start",
        ),
        (
            [MeanSquaredError()],
            r"metrics must be a dict of metrics by name, got \[MeanSquaredError\(\)\]",
        ),
        ({"f1": MacroF1}, r"f1 is the class MacroF1; make an object: MacroF1\(\)"),
        ({"f1": "macro"}, r"f1 is 'macro'; it must be a function \(outputs, targets\) -> number"),
        ({"f1": lambda outputs: 0}, "f1 must be a function .* two arguments failed: too many pos"),
    ],
)
def test_what_is_no_metric_is_refused(metrics, reason):
    with pytest.raises(ValueError, match=reason):
        CustomMetrics(metrics)


@pytest.mark.parametrize(
    "metric, given, reason",
    [
        (
            TopKAccuracy(4),
            evaluated(SCORES, CLASSES),
            "k=4 of 4 classes is always 1, .*; use a smaller k",
        ),
        (AUROC(), evaluated(SCORES, CLASSES % 3), "needs examples of every class, but class 3 has"),
        (MacroF1(), evaluated(NUMBERS, WANTED, nn.MSELoss()), "use mse, mae or r2"),
        (
            MeanSquaredError(),
            evaluated(SCORES, CLASSES),
            r"outputs are \[200, 4\] and targets \[200\]",
        ),
    ],
)
def test_an_undefined_value_has_its_reason(metric, given, reason):
    with pytest.raises(ValueError, match=reason):
        compute_metric(metric, given)


def test_states_that_sum_and_states_that_do_not(caplog):
    metrics = CustomMetrics({"f1": MulticlassF1Score(4), "auroc": MulticlassAUROC(4)})
    halves = [evaluated(SCORES[part], CLASSES[part]) for part in (slice(70), slice(70, None))]
    states = [metrics.compute_states(half) for half in halves]
    assert [{*one} for one in states] == [{"f1"}, {"f1"}]
    assert "the metric auroc cannot be summed over clients" in caplog.text
    whole = metrics.compute(evaluated(SCORES, CLASSES), "")["f1"]
    assert metrics.compute_from_states("f1", [one["f1"] for one in states]) == pytest.approx(
        whole, abs=1e-6
    )


def test_a_larger_set_tells_whether_a_metric_sums():
    class Mean(SumMetric):
        def update(self, outputs, targets):
            super().update(outputs.mean())

    metrics = CustomMetrics({"mean": Mean()})
    # Means of 0 look like sums.
    one, more = (Evaluated(x, x, None) for x in (torch.zeros(1), torch.arange(3.0)))
    assert metrics.compute_states(one).keys() == {"mean"}
    assert metrics.compute_states(more) == {} == metrics.compute_states(one)


def test_a_score_may_belong_to_any_of_several_model_metrics():
    metric = fedlocal.ModelMetric(lambda model, batches: 0.0)
    metrics = CustomMetrics({"text": metric, "boxes": metric})
    names = "text", "text_error", "boxes_map", "texture", "f1"
    assert [*map(metrics.is_user_score, names)] == [True, True, True, False, False]
