"""The scoring of a run: its settings, and the rule that turns outputs into predicted classes."""

from dataclasses import dataclass, field, replace
from math import nan
from numbers import Integral
from typing import Literal, NamedTuple, get_args

import torch
from torch import Tensor

TaskName = Literal["multiclass", "binary", "multilabel", "regression"]
Outputs = Literal["logits", "probabilities"]

# The label of a target that the metrics leave out; -1 may be a class.
_IGNORED_LABEL = -2


@dataclass(frozen=True)
class Scoring:
    """The meaning of a model's outputs and of the targets, for metrics, reports and predictions.

    It changes neither the loss nor the weights. A run infers each field that is None.

    Attributes:
        task: "multiclass" has an output for each class. "binary" has one output for each target, or
            two. "multilabel" has an output and a target for each label, and averages metrics over
            the labels. "regression" compares outputs and targets as numbers.
        outputs: "logits", which include log-probabilities, or "probabilities", for a classifier.
        ignore_index: The target value that the built-in metrics leave out.

    >>> Scoring(task="binary", outputs="probabilities")
    Scoring(task='binary', outputs='probabilities', ignore_index=None)
    """

    task: TaskName | None = None
    outputs: Outputs | None = None
    ignore_index: int | None = None

    def __post_init__(self) -> None:
        """Raise ValueError for an unknown value, or for fields that contradict each other."""
        for name, choices in (("task", get_args(TaskName)), ("outputs", get_args(Outputs))):
            value = getattr(self, name)
            if value is not None and value not in choices:
                allowed = ", ".join(choices)
                raise ValueError(f"scoring.{name} must be one of {allowed}, got {value!r}")
        if self.task == "regression" and self.outputs is not None:
            raise ValueError(
                f"scoring.outputs={self.outputs} describes a classifier; leave it out with"
                " scoring.task=regression"
            )
        if self.ignore_index is None:
            return
        is_whole = isinstance(self.ignore_index, Integral) and type(self.ignore_index) is not bool
        if not is_whole or abs(self.ignore_index) >= 1 << 63:
            raise ValueError(
                f"scoring.ignore_index must be a whole number, got {self.ignore_index!r}; for"
                " example 255"
            )
        # JSON cannot store NumPy's integers.
        object.__setattr__(self, "ignore_index", int(self.ignore_index))


def describe_scoring(scoring: Scoring) -> str:
    """Format the fields that are set as `key=value` pairs.

    >>> describe_scoring(Scoring("multiclass", "logits", 255))
    'task=multiclass outputs=logits ignore_index=255'
    """
    stated = [f"{name}={value}" for name, value in vars(scoring).items() if value is not None]
    return " ".join(stated) or "no task"


@dataclass(frozen=True)
class Decision:
    """The resolved interpretation of a model's outputs and targets, which the metrics use.

    It combines the user's `Scoring` settings with what was inferred from the model, loss and data.

    Attributes:
        scoring: Task, output kind and ignored target. Without a task there is no accuracy or R².
        axis: The output's class axis; None if each target has one output.
        lowest: The smallest label: -1 for binary labels -1 and 1, and otherwise 0.
        is_one_hot: Whether the targets have the class axis too.
        conflicts: A warning for each observation that contradicts the decision.
        is_open: Whether inference is still pending because no model output was available. `scoring`
            then holds only the user's settings.
    """

    scoring: Scoring = field(default_factory=Scoring)
    axis: int | None = None
    lowest: int = 0
    is_one_hot: bool = False
    conflicts: tuple[str, ...] = ()
    is_open: bool = False

    @property
    def has_classes(self) -> bool:
        """True if the task is a classification."""
        return self.scoring.task not in (None, "regression")

    @property
    def rule(self) -> PredictionRule | None:
        """The rule that converts outputs into classes; None without classes."""
        if not self.has_classes:
            return None
        threshold = 0.5 if self.scoring.outputs == "probabilities" else 0.0
        return PredictionRule(self.axis, threshold, self.scoring.ignore_index, self.lowest)

    def add_conflict(self, warning: str) -> Decision:
        """Return a copy with a warning appended to `conflicts`."""
        return replace(self, conflicts=(*self.conflicts, warning))

    def describe(self) -> str:
        """Return a one-line summary of the scoring for the run's log."""
        if self.scoring.task is not None:
            return f"scoring: {describe_scoring(self.scoring)}"
        if self.is_open:
            return "scoring: left to each evaluation, as the model could not be tried here"
        return "scoring: no task, so neither accuracy nor R2"


# The decision of a run that has seen no output of its model; each evaluation infers the scoring.
OPEN_DECISION = Decision(is_open=True)


class AccuracyCounts(NamedTuple):
    """The numerator and the denominator of classification accuracy.

    Attributes:
        right: Number of correct predictions; NaN if the model's output for a counted target is
            invalid, such as NaN.
        counted: Number of targets (of examples, tokens or pixels) that are not ignored.
    """

    right: float
    counted: int


class PredictionRule(NamedTuple):
    """Rule that converts a model's output into predicted classes.

    Attributes:
        axis: Class axis of the output; None for binary classification with one score per element.
        threshold: 0 for logits and 0.5 for probabilities. In the binary case, a score above the
            threshold predicts class 1.
        ignored: A target value that metrics skip, as they skip values outside the range of classes.
        lowest: The smallest class label: -1 for binary labels -1 and 1, and otherwise 0.
    """

    axis: int | None
    threshold: float = 0.0
    ignored: int | None = None
    lowest: int = 0


def convert_targets_to_labels(output: Tensor, targets: Tensor, rule: PredictionRule) -> Tensor:
    """Convert classification targets to one integer class label per prediction.

    A target that is not a valid class gets the label -2, which metrics skip. `targets` are class
    indices (also as floats or as a column), one-hot vectors or soft labels. Of the `output`, only
    the shape is read.

    >>> one_hot = torch.tensor([[0.0, 0.0, 1.0], [0.0, 1.0, 0.0]])
    >>> convert_targets_to_labels(torch.zeros(2, 3), one_hot, PredictionRule(1))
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
    """Return the number of correct predictions, and the number of targets that are not ignored."""
    labels = convert_targets_to_labels(output, targets, rule)
    right, counted = sum_correct(output, labels, rule)
    is_known = are_predictions_valid(output, labels, rule)
    return AccuracyCounts(int(right) if is_known else nan, int(counted))


def sum_correct(output: Tensor, labels: Tensor, rule: PredictionRule) -> tuple[Tensor, Tensor]:
    """Return the numbers of `count_correct` on the device, assuming valid predictions, each []."""
    counted = compute_valid_label_mask(labels, rule)
    correct = (predict_classes(output, labels, rule) == labels) & counted
    return correct.sum(), counted.sum()


def are_predictions_valid(output: Tensor, targets: Tensor, rule: PredictionRule | None) -> bool:
    """Return whether the model's output gives a valid prediction for every non-ignored target.

    `rule` specifies the class axis and the ignored target; it is None for regression.

    NaN is not a prediction. With several classes the largest score must be finite: otherwise the
    softmax is NaN, although `argmax` still returns a class. The other scores may be -inf, which
    excludes a class. In the binary case, an infinite score is a certain prediction.

    >>> outputs, targets = torch.tensor([[0.0, -torch.inf], [torch.nan, 0.0]]), torch.tensor([0, 0])
    >>> [are_predictions_valid(outputs[:n], targets[:n], PredictionRule(axis=1)) for n in (1, 2)]
    [True, False]
    """
    if rule is None:
        return not bool(output.isnan().any())
    missing = find_missing_predictions(output, targets, rule)
    if not missing.any():
        return True
    labels = convert_targets_to_labels(output, targets, rule)
    return not bool((missing & compute_valid_label_mask(labels, rule)).any())


def find_missing_predictions(output: Tensor, targets: Tensor, rule: PredictionRule) -> Tensor:
    """Return a mask of the targets, also ignored ones, for which the output predicts no class."""
    if rule.axis is None:
        return output.isnan().reshape(targets.shape)
    return ~output.amax(rule.axis).isfinite()


def predict_classes(output: Tensor, labels: Tensor, rule: PredictionRule) -> Tensor:
    """Convert a model's output to predicted classes.

    The prediction is the argmax along `rule.axis`. In binary classification with one score per
    target, the scores are instead compared with `rule.threshold` and reshaped like `labels`, whose
    values are not read.
    """
    if rule.axis is None:
        above = (output > rule.threshold).reshape(labels.shape).long()
        return above if rule.lowest == 0 else 2 * above - 1
    return output.argmax(rule.axis)


def select_predictions_and_labels(
    output: Tensor, targets: Tensor, rule: PredictionRule
) -> tuple[Tensor, Tensor]:
    """Return the predicted classes [m] and true classes [m] of the m non-ignored targets."""
    labels = convert_targets_to_labels(output, targets, rule)
    counted = compute_valid_label_mask(labels, rule)
    return predict_classes(output, labels, rule)[counted], labels[counted]


def select_scores_and_labels(
    output: Tensor, targets: Tensor, rule: PredictionRule
) -> tuple[Tensor, Tensor]:
    """Return the model's scores and the true classes [m] of the m non-ignored targets.

    The scores are [m, C] for C classes, or [m] for a binary classifier with a single output.
    """
    labels = convert_targets_to_labels(output, targets, rule)
    counted = compute_valid_label_mask(labels, rule)
    if rule.axis is None:
        return output.reshape(labels.shape)[counted], labels[counted].clamp(0)
    return output.movedim(rule.axis, -1)[counted], labels[counted]


def convert_to_logits(probabilities: Tensor) -> Tensor:
    """Convert probabilities to logits, clamping them so that the result is finite.

    Multiclass probabilities [m, C] give log(p). Binary probabilities [m] give log(p / (1 - p)).
    """
    tiny = torch.finfo(probabilities.dtype).tiny
    logits = probabilities.clamp(tiny).log()
    return logits if logits.dim() > 1 else logits - (1 - probabilities).clamp(tiny).log()


def compute_valid_label_mask(labels: Tensor, rule: PredictionRule) -> Tensor:
    """Return a mask of the labels that metrics count: valid classes that are not ignored."""
    counted = labels >= rule.lowest
    return counted if rule.ignored is None else counted & (labels != rule.ignored)
