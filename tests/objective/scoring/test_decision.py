"""A statement settles conflicting evidence, and changes nothing but the scores."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader

import fedlocal
from fedlocal import Scoring
from tests.support.scoring.pairs import (
    Pair,
    draw_classes,
    draw_numbers,
    identity,
    read_binary_logits,
    read_binary_probabilities,
    read_class_vectors,
    read_classes,
    read_numbers,
)
from tests.support.scoring.runs import (
    METHODS,
    Network,
    X,
    assert_right,
    compute_scores,
    list_warnings,
    train,
)
from tests.support.scoring.usual_pairs import PAIRS

BITS = draw_classes(2, 1).double()
BCE = nn.BCEWithLogitsLoss()
CE = nn.CrossEntropyLoss()
CONFLICTS = {
    "two sigmoids": (
        Pair((1,), torch.sigmoid, BCE, BITS, "binary", read_binary_probabilities),
        Scoring(outputs="probabilities"),
    ),
    "two softmaxes": (
        Pair((3,), nn.Softmax(1), CE, draw_classes(3), "multiclass", lambda *pair: pair),
        Scoring(outputs="probabilities"),
    ),
    "least squares on labels": (
        Pair((1,), identity, nn.MSELoss(), BITS, "binary", read_binary_probabilities),
        Scoring("binary"),
    ),
    "a regression on zeros and ones": (
        Pair((1,), identity, nn.MSELoss(), BITS, "regression", read_numbers),
        Scoring("regression"),
    ),
    "one against the rest": (
        Pair(
            (3,),
            identity,
            BCE,
            F.one_hot(draw_classes(3)).double(),
            "multiclass",
            read_class_vectors,
        ),
        Scoring("multiclass"),
    ),
    "soft labels": (
        Pair((3,), identity, CE, draw_numbers(3).softmax(1), "multiclass", read_class_vectors),
        Scoring("multiclass"),
    ),
    "smoothed binary labels": (
        Pair(
            (1,),
            identity,
            BCE,
            0.1 + 0.8 * BITS,
            "binary",
            lambda o, y: read_binary_logits(o, y - 0.5),
        ),
        Scoring("binary"),
    ),
    "a mean and a variance": (
        Pair(
            (2,),
            identity,
            lambda o, y: F.gaussian_nll_loss(o[:, 0], y, o[:, 1].exp()),
            draw_numbers(),
            None,
            None,
        ),
        Scoring("regression"),
    ),
    "a class without weight": (
        Pair(
            (3,),
            identity,
            lambda o, y: F.cross_entropy(o, y, o.new_tensor([0, 1, 1])),
            draw_classes(3),
            "multiclass",
            read_classes,
        ),
        Scoring(ignore_index=-100),
    ),
    "a class of pixels without weight": (
        Pair(
            (3, 2, 4),
            identity,
            lambda o, y: F.cross_entropy(o, y, o.new_tensor([0, 1, 1])),
            draw_classes(3, 2, 4),
            "multiclass",
            read_classes,
        ),
        Scoring(ignore_index=-100),
    ),
    "one-hot labels and a penalty on the logits": (
        Pair(
            (3,),
            identity,
            lambda o, y: F.cross_entropy(o, y) + 0.1 * o.square().mean(),
            F.one_hot(draw_classes(3)).double(),
            "multiclass",
            read_class_vectors,
        ),
        Scoring("multiclass"),
    ),
}
pytestmark = [pytest.mark.extended, pytest.mark.parametrize("kind", METHODS)]


@pytest.mark.each_value(
    keep=[
        "two sigmoids-method",
        "two softmaxes-method",
        "least squares on labels-method",
        "a regression on zeros and ones-method",
        "soft labels-method",
        "smoothed binary labels-method",
        "a mean and a variance-method",
    ]
)
@pytest.mark.parametrize("name", CONFLICTS)
def test_a_conflict_names_the_setting_that_settles_it(name, kind, caplog):
    pair, scoring = CONFLICTS[name]
    inferred = train(pair, kind)
    (warning,) = list_warnings(caplog)
    ((key, value),) = (item for item in vars(scoring).items() if item[1] is not None)
    assert f"scoring.{key}" in warning and str(value) in warning
    caplog.clear()
    stated = train(pair, kind, scoring=scoring)
    assert not list_warnings(caplog)
    assert_right(stated, pair)
    assert torch.equal(stated.params, inferred.params)
    assert stated.history[-1]["test_loss"] == inferred.history[-1]["test_loss"]


@pytest.mark.parametrize("is_all_ignored", [False, True])
def test_an_ignored_class_stays_in_a_loss_that_is_summed_over_batches(kind, is_all_ignored):
    y = draw_classes(3, 6) * (not is_all_ignored)
    y[:7] = 0
    pair = Pair((3, 6), identity, CE, y, "multiclass", partial(read_classes, ignored=0))
    evaluate = fedlocal.Evaluate(batch_size=7)
    result = train(
        pair,
        kind,
        scoring=Scoring(ignore_index=0),
        evaluate=evaluate,
        metrics={},
        forward=lambda model, batch: (model(batch[0]), batch[1]),
    )
    row = result.history[-1]
    assert row["test_loss"] == pytest.approx(CE(result.model(X), y).item(), 1e-12)
    accuracy = None if is_all_ignored else compute_scores(pair, result.model)["test_accuracy"]
    assert row["test_accuracy"] == pytest.approx(accuracy)


def test_the_task_decides_between_pooled_and_averaged_labels(kind):
    tokens = Pair((4,), identity, BCE, draw_classes(2, 4).double(), "binary", read_binary_logits)
    assert_right(train(tokens, kind, scoring=Scoring("binary")), tokens)

    def read(output, y):
        return (part.movedim(1, -1).reshape(-1, 3) for part in (output.sigmoid(), y.long()))

    masks = Pair((3, 2, 2), identity, BCE, draw_classes(2, 3, 2, 2).double(), "multilabel", read)
    assert_right(train(masks, kind, scoring=Scoring("multilabel")), masks)


def test_small_positive_logits_are_no_probabilities(kind, caplog, capsys):
    pair = PAIRS["binary weighted logit column"]
    model = Network(pair)
    nn.init.zeros_(model.linear.weight)
    nn.init.constant_(model.linear.bias, 0.4)
    assert_right(train(pair, kind, model=model), pair)
    assert capsys.readouterr().err == "scoring: task=binary outputs=logits\n"
    assert not list_warnings(caplog)


def test_smoothed_training_labels_leave_the_test_set_its_accuracy_and_goal(kind):
    pair = Pair((1,), identity, BCE, BITS, "binary", read_binary_logits)
    goal = fedlocal.Goal(target=0.1)
    result = train(pair, kind, clients=[(X, 0.1 + 0.8 * BITS)], goal=goal, rounds=3)
    assert_right(result, pair)
    assert len(result.history) == 1


@pytest.mark.each_value
@pytest.mark.parametrize(
    "name", ["binary focal sigmoid floats", "multiclass dice softmax one_hot", "void pixels"]
)
def test_batches_of_any_structure(kind, name):
    pair = PAIRS[name]
    loader = DataLoader([{"x": x, "y": y} for x, y in zip(X, pair.targets, strict=True)], 10)
    result = train(
        pair,
        kind,
        clients=[loader],
        test=loader,
        forward=lambda model, batch: (model(batch["x"]), batch["y"]),
    )
    assert_right(result, pair)


class Reduced(nn.Module):
    def forward(self, x):
        return x.bfloat16()


@pytest.mark.each_value
@pytest.mark.parametrize("layer", ["logit", "sigmoid"])
def test_batch_norm_frozen_layers_and_bfloat16(kind, layer, caplog):
    pair = PAIRS[f"binary weighted {layer} column"]
    torch.manual_seed(0)
    frozen = nn.Linear(5, 5).requires_grad_(False)
    model = nn.Sequential(frozen, nn.BatchNorm1d(5), Network(pair), Reduced()).double()
    result = train(pair, kind, model=model)
    assert_right(result, pair._replace(read=lambda output, y: pair.read(output.double(), y)))
    assert not list_warnings(caplog)


def test_a_statement_that_cannot_be_true(kind, caplog):
    with pytest.raises(ValueError, match=r"scoring\.task=regression needs one output for each"):
        train(PAIRS["void pixels"], kind, scoring=Scoring("regression"))
    with pytest.raises(ValueError, match=r"scoring must be .*Scoring"):
        train(PAIRS["void pixels"], kind, scoring="multiclass")
    train(PAIRS["binary plain logit column"], kind, scoring=Scoring(outputs="probabilities"))
    assert "outputs do not stay between 0 and 1" in caplog.text


class RecordingLoss:
    def __init__(self):
        self.outputs = set()

    def __call__(self, output, targets):
        self.outputs.update(output.flatten().tolist())
        return BCE(output, targets)


def test_the_loss_that_trains_gets_no_made_up_batch(kind):
    loss = RecordingLoss()
    train(Pair((1,), identity, loss, BITS, "binary", read_binary_logits), kind)
    assert loss.outputs and not loss.outputs & {0.25, 0.75}
