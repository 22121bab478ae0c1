"""Metrics of clients that lack classes, labels, spread or counted targets, against scikit-learn."""

import numpy as np
import pytest
import sklearn.metrics as sk
import torch
from torch import nn
from torchmetrics.classification import MulticlassAUROC, MulticlassCohenKappa, MulticlassF1Score
from torchmetrics.regression import R2Score

import fedlocal
from fedlocal import (
    AUROC,
    R2,
    BalancedAccuracy,
    BinaryCrossEntropy,
    Evaluate,
    MacroF1,
    TopKAccuracy,
)
from fedlocal.migrations import upgrade
from fedlocal.rounds.evaluations.extra_metrics import compute_metric
from strategies import local_sgd
from tests.support.rounds.evaluated import evaluated

rng = np.random.default_rng(0)


def scored(model, tests, loss, **metrics) -> tuple[dict, list[dict]]:
    """The columns and the clients' rows of a run that leaves its model as it is."""
    result = fedlocal.simulate(
        model, tests, local_sgd(1e-12, 1), 1, loss=loss, metrics=metrics, client_test=tests
    )
    return result.history[-1], result.client_scores


def scaled() -> nn.Module:
    """A model that returns its inputs."""
    model = nn.Linear(1, 1, bias=False)
    nn.init.ones_(model.weight)
    return nn.Sequential(nn.Unflatten(1, (-1, 1)), model, nn.Flatten())


def test_labels_that_a_client_lacks_are_left_out_of_its_f1():
    tests, expected = [], []
    for own, size in ((2, 9), (5, 30), (10, 50)):
        x = rng.normal(size=(size, 10)).astype(np.float32)
        x[:, own:] = -abs(x[:, own:])
        y = x > 0
        y[::4, :own] = ~y[::4, :own]
        tests.append((torch.tensor(x), torch.tensor(y).float()))
        f1 = sk.f1_score(y, x > 0, average="macro", zero_division=np.nan)
        expected.append(f1)
    # Nobody has a label, and none is predicted.
    tests.append((-torch.ones(3, 10), torch.zeros(3, 10)))
    row, rows = scored(scaled(), tests, nn.BCEWithLogitsLoss(), f1=MacroF1())
    assert [one["f1"] for one in rows] == [*map(pytest.approx, expected), None]
    assert row["client_f1_n"] == 3 and row["client_f1_mean"] == pytest.approx(np.mean(expected))


def test_unknown_labels_count_in_no_metric():
    def loss(output, target):
        each = nn.functional.binary_cross_entropy_with_logits(
            output, target.clamp(min=0).to(output), reduction="none"
        )
        return (each * (target >= 0)).sum() / (target >= 0).sum()

    scores, right = rng.normal(size=(60, 3)), rng.integers(-1, 2, (60, 3))
    given = evaluated(scores, right, loss)
    each = [(y[y >= 0], s[y >= 0]) for y, s in zip(right.T, scores.T, strict=True)]
    for metric, expected in (
        (MacroF1(), [sk.f1_score(y, s > 0) for y, s in each]),
        (BalancedAccuracy(), [sk.balanced_accuracy_score(y, s > 0) for y, s in each]),
        (AUROC(), [sk.roc_auc_score(y, s) for y, s in each]),
    ):
        assert compute_metric(metric, given) == pytest.approx(np.mean(expected), abs=1e-12)


def test_a_client_without_a_counted_target_has_no_metrics():
    x, y = torch.eye(3).repeat(4, 1), torch.arange(12) % 3
    tests = [(x, y), (x[:2], torch.full((2,), -100))]
    metrics = {"f1": MacroF1(), "top": TopKAccuracy(2), "auroc": AUROC()}
    row, rows = scored(scaled(), tests, nn.CrossEntropyLoss(), **metrics)
    assert {rows[1][name] for name in ("loss", "accuracy", *metrics)} == {None}
    for name in ("loss", "accuracy", *metrics):
        assert row[f"client_{name}_mean"] == rows[0][name] and row[f"client_{name}_n"] == 1


def test_r2_is_that_of_targets_that_vary():
    wanted, numbers = rng.normal(size=(7, 3)), rng.normal(size=(7, 3))
    # Their mean is another number by rounding.
    wanted[:, 0] = 0.1
    found = compute_metric(R2(), evaluated(numbers, wanted, nn.MSELoss()))
    assert found == pytest.approx(sk.r2_score(wanted[:, 1:], numbers[:, 1:]), abs=1e-12)
    x = torch.tensor(numbers[:, :1]).float()
    tests = [(x, x + 0.1 * torch.arange(7.0)[:, None]), (x[:3], torch.ones(3, 1)), (x[:1], x[:1])]
    row, rows = scored(scaled(), tests, nn.MSELoss(), r2=R2())
    assert [one["r2"] for one in rows[1:]] == [None, None]
    expected = sk.r2_score(tests[0][1], x)
    assert row["client_r2_mean"] == pytest.approx(expected, abs=1e-5) and row["client_r2_n"] == 1


def test_runs_of_earlier_versions_keep_their_metrics(tmp_path):
    right, scores = rng.integers(0, 2, (20, 3)), rng.normal(size=(20, 3))
    right[:, 1], scores[:, 1] = 0, -1
    wanted, numbers = rng.normal(size=(9, 2)), rng.normal(size=(9, 2))
    wanted[:, 0] = 1
    for metric, given, expected in (
        (
            MacroF1,
            (scores, right * 1.0, BinaryCrossEntropy()),
            sk.f1_score(right, scores > 0, average="macro", zero_division=0),
        ),
        (R2, (numbers, wanted, nn.MSELoss()), sk.r2_score(wanted, numbers)),
    ):
        stored = {"_target_": f"fedlocal.objective.metrics.{metric.__name__}"}
        origin = {"format": 3, "versions": {"fedlocal": "0.3.0"}, "overrides": []}
        config = upgrade("origin", origin | {"config": {"metric": stored}}, tmp_path)["config"]
        settings = {key: value for key, value in config["metric"].items() if key != "_target_"}
        assert compute_metric(metric(**settings), evaluated(*given)) == pytest.approx(expected)
        assert compute_metric(metric(), evaluated(*given)) != pytest.approx(expected)


def test_clients_of_one_example_count_in_pooled_metrics():
    x = torch.tensor(rng.normal(size=(12, 1))).float()
    y = x + torch.tensor(rng.normal(size=(12, 1))).float()
    parts = (slice(0, 1), slice(1, 7), slice(7, 8), slice(8, 12))
    row, rows = scored(scaled(), [(x[p], y[p]) for p in parts], nn.MSELoss(), r2=R2Score())
    assert [one["r2"] is None for one in rows] == [True, False, True, False]
    assert row["client_r2_pooled"] == pytest.approx(sk.r2_score(y, x), abs=1e-5)
    x, y = torch.eye(3)[[0, 0, 1, 2, 2]], torch.tensor([1, 0, 1, 2, 2])
    f1 = MulticlassF1Score(3, average="macro")
    row, _ = scored(scaled(), [(x[:1], y[:1]), (x[1:], y[1:])], nn.CrossEntropyLoss(), f1=f1)
    assert row["client_f1_pooled"] == pytest.approx(sk.f1_score(y, x.argmax(1), average="macro"))


def test_the_best_of_two_classes_by_one_score():
    scores, right = rng.normal(size=40), rng.integers(0, 2, 40)
    given = evaluated(scores[:, None], right, BinaryCrossEntropy())
    assert compute_metric(TopKAccuracy(1), given) == pytest.approx(
        sk.accuracy_score(right, scores > 0)
    )


def hinge(output, target):
    return torch.relu(1 - target * output.reshape(target.shape)).mean()


def test_classes_of_minus_one_and_one_all_count():
    scores, right = rng.normal(size=40), rng.choice([-1, 1], 40)
    given = evaluated(scores[:, None], right, hinge)
    signs = np.sign(scores)
    for metric, expected in (
        (TopKAccuracy(1), sk.accuracy_score(right, signs)),
        (MacroF1(), sk.f1_score(right, signs, average="macro")),
        (BalancedAccuracy(), sk.balanced_accuracy_score(right, signs)),
        (AUROC(), sk.roc_auc_score(right, scores)),
    ):
        assert compute_metric(metric, given) == pytest.approx(expected), metric
    x, y = torch.tensor(scores)[:, None].float(), torch.tensor(right)
    row, _ = scored(scaled(), [(x[:9], y[:9]), (x[9:], y[9:])], hinge)
    assert row["client_accuracy_pooled"] == pytest.approx(sk.accuracy_score(right, signs))


@pytest.mark.extended
def test_what_torchmetrics_calls_meaningless_is_left_out():
    x, y = torch.eye(3)[[0, 1, 2, 0, 0]], torch.tensor([0, 1, 2, 0, 0])
    tests = [(x[:3], y[:3]), (x[:2], y[:2]), (x[3:], y[3:])]
    metrics = {
        "auroc": MulticlassAUROC(3),
        "kappa": MulticlassCohenKappa(3),
        "mine": lambda output, target: target[target > 0].float().mean(),
    }
    row, rows = scored(scaled(), tests, nn.CrossEntropyLoss(), **metrics)
    assert [one["auroc"] for one in rows] == [1, None, None] and row["client_auroc_mean"] == 1
    assert [one["kappa"] for one in rows] == [1, 1, None] and row["client_kappa_mean"] == 1
    assert row["client_mine_mean"] == 1.25 and row["client_mine_n"] == 2


def test_what_is_undefined_ends_no_strict_run():
    tests = [(torch.eye(3), torch.arange(3)), (torch.eye(3), torch.zeros(3, dtype=torch.long))]
    given = {"metrics": {"auroc": AUROC()}, "evaluate": Evaluate(strict=True)}
    result = fedlocal.simulate(scaled(), tests, local_sgd(1e-9), 1, client_test=tests, **given)
    assert result.history[-1]["client_auroc_n"] == 1
