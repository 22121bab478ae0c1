"""The scores of both kinds of method, against scikit-learn on the saved model."""

import pytest
from safetensors.torch import load_file
from torch.nn import functional as F

from tests.support.scoring import further_public_pairs, public_pairs, usual_pairs
from tests.support.scoring.pairs import (
    Pair,
    draw_classes,
    identity,
    read_binary_logits,
    read_class_vectors,
)
from tests.support.scoring.runs import (
    METHODS,
    Network,
    X,
    assert_right,
    list_warnings,
    train,
)

pytestmark = pytest.mark.extended

PAIRS = usual_pairs.PAIRS | public_pairs.PAIRS | further_public_pairs.PAIRS
# The setting that a warning names.
WARNED = {
    "tokens_shifted_in_the_loss": "scoring.task=multiclass",
    "capsule_margins": "scoring.task=multiclass",
    "labels_smoothed_in_the_data": "scoring.task=multiclass",
    "quantile_forecast": "scoring.task",
    "supervised_contrastive": "no scoring.task fits",
}
FLATTENED = ("flattened_tags_with_negative_padding", "padding_with_zero_weight")
WITH_NAN = "assays_with_nan"


@pytest.mark.each_value(
    keep=[
        "binary dice sigmoid integers-method",
        "fractions-method",
        "softmax_dice_with_one_hot_volumes-method",
        "traffic_with_zero_for_missing-method",
        "sigmoid_autoencoder-method",
        "cox_survival-method",
    ]
)
@pytest.mark.parametrize("kind", METHODS)
@pytest.mark.parametrize(
    "name", [name for name in PAIRS if name not in (*WARNED, *FLATTENED, WITH_NAN)]
)
def test_scores_are_right_without_a_statement(name, kind, tmp_path, caplog):
    pair = PAIRS[name]
    result = train(pair, kind)
    model = Network(pair)
    model.load_state_dict(load_file(result.save(tmp_path) / "model.safetensors"))
    assert_right(result, pair, model)
    assert result.summary()["scoring"]["task"] == pair.task
    assert not list_warnings(caplog)


@pytest.mark.each_value
@pytest.mark.parametrize("kind", METHODS)
@pytest.mark.parametrize("name", WARNED)
def test_other_pairs_get_a_warning(name, kind, caplog):
    train(PAIRS[name], kind)
    (warning,) = list_warnings(caplog)
    assert WARNED[name] in warning


@pytest.mark.parametrize("name", FLATTENED)
def test_flattened_outputs_are_told_to_flatten_the_targets(name, caplog):
    pair = PAIRS[name]
    with pytest.raises(ValueError, match="for scoring flattened outputs, let forward= return"):
        train(pair)
    train(pair, "method")
    assert "no scoring.task fits" in caplog.text
    for kind in METHODS:
        result = train(
            pair, kind, forward=lambda model, batch: (model(batch[0]), batch[1].flatten())
        )
        assert_right(result, pair)


@pytest.mark.parametrize("kind", METHODS)
def test_targets_that_are_nan_are_told_to_use_an_ignored_value(kind):
    pair = PAIRS[WITH_NAN]
    with pytest.raises(ValueError, match=r"scoring\.ignore_index"):
        train(pair, kind)
    marked = pair._replace(
        targets=pair.targets.nan_to_num(-1),
        loss=lambda output, y: pair.loss(output, y.masked_fill(y == -1, float("nan"))),
    )
    assert_right(train(marked, kind), marked)


@pytest.mark.parametrize("kind", METHODS)
@pytest.mark.parametrize("task", ["binary", "multiclass"])
def test_hard_test_labels_decide_if_training_labels_are_smoothed(task, kind, caplog):
    if task == "binary":
        hard = draw_classes(2, 1).double()
        loss = F.binary_cross_entropy_with_logits
        pair = Pair((1,), identity, loss, hard, task, read_binary_logits)
    else:
        hard = F.one_hot(draw_classes(3)).double()
        pair = Pair((3,), identity, F.cross_entropy, hard, task, read_class_vectors)
    result = train(pair, kind, clients=[(X, 0.1 + 0.7 * hard)])
    assert result.summary()["scoring"]["task"] == task
    assert_right(result, pair)
    assert not list_warnings(caplog)
