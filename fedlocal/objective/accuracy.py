"""Classification accuracy over examples, tokens, pixels or labels."""

from collections.abc import Callable
from math import nan
from typing import NamedTuple

import torch
from torch import Tensor

PROBABILITY_THRESHOLD = 0.5
# The label of a target that the metrics leave out; -1 may be a class.
_IGNORED_LABEL = -2


class AccuracyCounts(NamedTuple):
    """Counts from which accuracy is computed.

    Attributes:
        right: Number of correct predictions; NaN if a counted element has no prediction.
        counted: Number of elements whose target is not ignored.
    """

    right: float
    counted: int


class PredictionRule(NamedTuple):
    """Rule that converts a model's output into predicted classes.

    Attributes:
        axis: Class axis of the output; None for binary classification with one score per element.
        threshold: 0 for logits and 0.5 for probabilities. In the binary case, a larger score
            predicts class 1.
        ignored: Target value that is ignored, in addition to all values that are no class.
        lowest: The smallest class label: -1 for binary labels -1 and 1, and otherwise 0.
    """

    axis: int | None
    threshold: float = 0.0
    ignored: int | None = None
    lowest: int = 0


def read_labels(output: Tensor, targets: Tensor, rule: PredictionRule) -> Tensor:
    """Convert targets to one integer label per prediction; see `is_counted` for missing labels.

    Targets may be floats, a column, one-hot or fractions. A value that is no class has no label.

    >>> read_labels(torch.zeros(2, 3), torch.tensor([[0.0, 0.0, 1.0], [0.0, 1.0, 0.0]]), PredictionRule(1))
    tensor([2, 1])
    """
    targets = targets if targets.is_floating_point() else targets.long()
    if rule.axis is not None and targets.shape == output.shape:
        largest, labels = targets.max(rule.axis)
        return labels.masked_fill(~((largest > 0) & (largest <= 1)), _IGNORED_LABEL)
    if rule.axis is not None:
        targets = targets.reshape(output.select(rule.axis, 0).shape)
    highest = 1 if rule.axis is None else output.shape[rule.axis] - 1
    labels = targets.masked_fill(~((targets >= rule.lowest) & (targets <= highest)), _IGNORED_LABEL)
    return labels.round().long() if labels.is_floating_point() else labels


def count_correct(output: Tensor, targets: Tensor, rule: PredictionRule) -> AccuracyCounts:
    """Count the correct predictions, excluding the elements whose target is ignored."""
    labels = read_labels(output, targets, rule)
    counted = is_counted(labels, rule)
    correct = (predict_classes(output, labels, rule) == labels) & counted
    is_known = has_predictions(output, labels, rule)
    return AccuracyCounts(int(correct.sum()) if is_known else nan, int(counted.sum()))


def has_predictions(output: Tensor, targets: Tensor, rule: PredictionRule | None) -> bool:
    """Return whether the output has a prediction for every element whose target is not ignored.

    NaN is not a prediction. With several classes the largest score must be finite: otherwise the
    softmax is NaN, although `argmax` still returns a class. The other scores may be -inf, which
    excludes a class. In the binary case, an infinite score is a certain prediction.

    >>> outputs, targets = torch.tensor([[0.0, -torch.inf], [torch.nan, 0.0]]), torch.tensor([0, 0])
    >>> [has_predictions(outputs[:n], targets[:n], PredictionRule(axis=1)) for n in (1, 2)]
    [True, False]
    """
    if rule is None:
        return not bool(output.isnan().any())
    if rule.axis is None:
        missing = output.isnan().reshape(targets.shape)
    else:
        missing = ~output.amax(rule.axis).isfinite()
    if not missing.any():
        return True
    return not bool((missing & is_counted(read_labels(output, targets, rule), rule)).any())


def predict_classes(output: Tensor, labels: Tensor, rule: PredictionRule) -> Tensor:
    """Return the predicted class of every element, in the shape of `read_labels`."""
    if rule.axis is None:
        above = (output > rule.threshold).reshape(labels.shape).long()
        return above if rule.lowest == 0 else 2 * above - 1
    return output.argmax(rule.axis)


def select_counted_classes(
    output: Tensor, targets: Tensor, rule: PredictionRule
) -> tuple[Tensor, Tensor]:
    """Return the predicted classes [m] and true classes [m] of the m non-ignored targets."""
    labels = read_labels(output, targets, rule)
    counted = is_counted(labels, rule)
    return predict_classes(output, labels, rule)[counted], labels[counted]


def select_counted_scores(
    output: Tensor, targets: Tensor, rule: PredictionRule
) -> tuple[Tensor, Tensor]:
    """Return the scores and the true classes [m] of the m non-ignored targets.

    Scores are [m, C], or [m] where each element has one score, of class 1 against class 0.
    """
    labels = read_labels(output, targets, rule)
    counted = is_counted(labels, rule)
    if rule.axis is None:
        return output.reshape(labels.shape)[counted], labels[counted].clamp(0)
    return output.movedim(rule.axis, -1)[counted], labels[counted]


def convert_to_logits(probabilities: Tensor) -> Tensor:
    """Return finite logits for the probabilities of classes, [m, C], or of class 1, [m]."""
    tiny = torch.finfo(probabilities.dtype).tiny
    logits = probabilities.clamp(tiny).log()
    return logits if logits.dim() > 1 else logits - (1 - probabilities).clamp(tiny).log()


def is_counted(labels: Tensor, rule: PredictionRule) -> Tensor:
    """Return a mask of the labels that metrics count: valid classes that are not ignored."""
    counted = labels >= rule.lowest
    return counted if rule.ignored is None else counted & (labels != rule.ignored)


def unwrap_partial(loss: Callable[..., Tensor]) -> Callable[..., Tensor]:
    """Return the function inside of a `functools.partial`, or the loss itself."""
    return getattr(loss, "func", loss)


def get_ignore_index(loss: Callable[..., Tensor]) -> int | None:
    """Return the target that a loss leaves out: its `ignore_index`, or None."""
    bound = getattr(loss, "keywords", {})
    value = bound.get("ignore_index", getattr(loss, "ignore_index", None))
    return value if isinstance(value, int) else None
