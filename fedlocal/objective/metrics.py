"""Metrics of a model's outputs on a whole set of examples.

A metric of your own is a function (outputs [n, ...], targets [n, ...]) -> number or dict of
numbers, or an object with `update`, `compute` and `reset`, such as those of torchmetrics. The
classes of this module take the predicted classes as the run's `fedlocal.Scoring` defines them.
"""

from abc import ABC, abstractmethod
from dataclasses import dataclass
from math import inf
from typing import ClassVar, NamedTuple, cast

import numpy as np
import torch
from torch import Tensor

from fedlocal.objective.scoring.decision import (
    PredictionRule,
    Scoring,
    are_predictions_valid,
    compute_valid_label_mask,
    convert_targets_to_labels,
    convert_to_logits,
    predict_classes,
    select_predictions_and_labels,
    select_scores_and_labels,
)
from fedlocal.objective.scoring.evidence import has_one_output_per_target
from fedlocal.utils.checks import check_integer
from fedlocal.utils.machine.device import to_float64

# scikit-learn refuses infinite scores; scores are clamped to this magnitude.
_MAX_SCORE = 1e300
_MACRO_ADVICE = "use macro_precision, macro_recall or macro_f1"
NO_TARGET_REASON = "it needs a target that the loss does not ignore"


class Undefined(ValueError):
    """Raised if a metric is undefined on the given examples, such as those of a single class."""


class Evaluated(NamedTuple):
    """The input of a metric: a model's outputs on a dataset, with the targets.

    Attributes:
        outputs: The model's outputs, [n, ...].
        targets: The targets, [n, ...].
        rule: Converts outputs to predicted classes; None if the targets are not classes.
        scoring: The task type, the kind of outputs and the ignored target value.
    """

    outputs: Tensor
    targets: Tensor
    rule: PredictionRule | None
    scoring: Scoring = Scoring()

    @property
    def is_defined(self) -> bool:
        """True if the model predicts every element; otherwise all metrics are NaN."""
        return are_predictions_valid(self.outputs, self.targets, self.rule)

    def classes(self) -> tuple[np.ndarray, np.ndarray]:
        """Return the true and the predicted class of every element, [m] and [m].

        Raises:
            ValueError: The targets are not classes.
        """
        predicted, true = select_predictions_and_labels(
            self.outputs, self.targets, self.require_rule()
        )
        return true.cpu().numpy(), predicted.cpu().numpy()

    def scores(self) -> tuple[Tensor, Tensor]:
        """Return the scores of every element, [m, C] or [m], and its true class, [m].

        Raises:
            ValueError: The targets are not classes.
        """
        return select_scores_and_labels(self.outputs, self.targets, self.require_rule())

    def tabulate_labels(self) -> Evaluated | None:
        """Return multi-label data with one column for each of its L labels; None for other data.

        The labels are the channels of images, or else the last axis.
        """
        if self.scoring.task != "multilabel":
            return None
        table = self
        if self.targets.dim() >= 2:
            axis = 1 if self.targets.dim() > 3 else -1
            parts = self.outputs.reshape(self.targets.shape), self.targets
            outputs, targets = (part.movedim(axis, -1).flatten(end_dim=-2) for part in parts)
            table = self._replace(outputs=outputs, targets=targets)
        has_columns = table.targets.dim() == 2 and table.targets.shape[1] >= 2
        return table if table.require_rule().axis is None and has_columns else None

    def each_label(self) -> list[tuple[np.ndarray, np.ndarray, np.ndarray]] | None:
        """Return (true labels, predicted labels, scores) for each label of multi-label data.

        Each array is [m], without the ignored targets. Return None for other data.
        """
        if (table := self.tabulate_labels()) is None:
            return None
        rule = table.require_rule()
        true = convert_targets_to_labels(table.outputs, table.targets, rule)
        tensors = (
            true,
            predict_classes(table.outputs, table.targets, rule),
            to_float64(table.outputs),
            compute_valid_label_mask(true, rule),
        )
        columns = zip(*(tensor.cpu().numpy().T for tensor in tensors), strict=True)
        return [
            (actual[mask], predicted[mask], scores[mask])
            for actual, predicted, scores, mask in columns
        ]

    def numbers(self) -> tuple[Tensor, Tensor]:
        """Return outputs and targets for regression metrics: in float64 and of equal shape.

        Raises:
            ValueError: Their shapes differ.
        """
        outputs = to_float64(self.outputs)
        targets = to_float64(self.targets)
        if has_one_output_per_target(outputs.shape, targets.shape):
            return outputs.reshape(targets.shape), targets
        raise ValueError(
            f"outputs are {list(outputs.shape)} and targets {list(targets.shape)}; the metric"
            " needs equal shapes"
        )

    def find_regression_mask(self) -> Tensor | None:
        """Return a mask of the targets that regression metrics count; None if all count."""
        counted = ~self.targets.isnan()
        if self.scoring.ignore_index is not None:
            counted &= self.targets != self.scoring.ignore_index
        return None if counted.all() else counted

    def require_rule(self) -> PredictionRule:
        """Return the prediction rule; raise if targets are not classes, or are all ignored."""
        if self.rule is None:
            raise ValueError(
                "it compares classes, but the targets are not classes under this loss; for"
                " regression use mse, mae or r2, and for classes give scoring.task"
            )
        labels = convert_targets_to_labels(self.outputs, self.targets, self.rule)
        if not compute_valid_label_mask(labels, self.rule).any():
            raise Undefined(NO_TARGET_REASON)
        return self.rule


class Metric(ABC):
    """Base class of the built-in metrics.

    Attributes:
        higher_is_better: Whether a larger value is better, as in torchmetrics.
    """

    higher_is_better: ClassVar[bool] = True

    @abstractmethod
    def of(self, evaluated: Evaluated) -> float:
        """Compute the metric on a whole set.

        Raises:
            Undefined: The metric has no value on these examples.
            ValueError: The metric is not defined for such outputs and targets.
        """


@dataclass(frozen=True)
class TopKAccuracy(Metric):
    """Top-k accuracy: the fraction of elements whose true class is among the k highest scores."""

    k: int = 5

    def __post_init__(self) -> None:
        """Raise ValueError unless k is at least 1."""
        check_integer("k", self.k, 1)

    def of(self, evaluated: Evaluated) -> float:
        scores, true = evaluated.scores()
        check_top_k(self.k, 2 if scores.ndim == 1 else scores.shape[1])
        if scores.ndim == 1:
            true, predicted = evaluated.classes()
            return float(np.mean(true == predicted))
        return float(to_float64(is_in_top_k(scores, true, self.k)).mean())


class ClassCounts(NamedTuple):
    """Numbers of true, of predicted and of correctly predicted elements per class, [C] each."""

    true: np.ndarray
    predicted: np.ndarray
    correct: np.ndarray


class CountedMetric(Metric):
    """Base class of metrics that need only the counts of each class, or of each label."""

    def of(self, evaluated: Evaluated) -> float:
        if (labels := evaluated.each_label()) is not None:
            # Multi-label data count the positives of each label.
            masks = [(true == 1, predicted == 1) for true, predicted, _ in labels]
            rows = [(true.sum(), found.sum(), (true & found).sum()) for true, found in masks]
            return self.score_counts(ClassCounts(*np.array(rows).T))
        axis = evaluated.require_rule().axis
        classes = 2 if axis is None else evaluated.outputs.shape[axis]
        # The negative class may have the label -1.
        true, predicted = (one.clip(0) for one in evaluated.classes())
        return self.score_counts(count_predictions(true, predicted, classes))

    @abstractmethod
    def score_counts(self, counts: ClassCounts) -> float:
        """Compute the metric from the counts of a whole set."""


class _PositiveClassMetric(CountedMetric):
    """Base class of the metrics of class 1 in a binary classification."""

    def of(self, evaluated: Evaluated) -> float:
        if evaluated.tabulate_labels() is not None:
            raise ValueError(f"it scores one label, but an example has several; {_MACRO_ADVICE}")
        return super().of(evaluated)

    def _select_positive(self, counts: ClassCounts) -> tuple[int, int, int]:
        """Return the numbers of true, of predicted and of correctly predicted positives."""
        if len(counts.true) != 2:
            raise ValueError(
                f"it scores the positive one of 2 classes, but there are {len(counts.true)};"
                f" {_MACRO_ADVICE}"
            )
        true, predicted, correct = (int(count[1]) for count in counts)
        if not true and not predicted:
            raise Undefined("the positive class neither occurs nor is predicted")
        return true, predicted, correct


@dataclass(frozen=True)
class Precision(_PositiveClassMetric):
    """Fraction of the predictions of class 1 that are right; 0 if a model misses that class."""

    def score_counts(self, counts: ClassCounts) -> float:
        _, predicted, correct = self._select_positive(counts)
        return correct / max(predicted, 1)


@dataclass(frozen=True)
class Recall(_PositiveClassMetric):
    """Fraction of the elements of class 1 that are predicted as such, also called sensitivity."""

    def score_counts(self, counts: ClassCounts) -> float:
        true, _, correct = self._select_positive(counts)
        if not true:
            raise Undefined("it needs an example of the positive class")
        return correct / true


@dataclass(frozen=True)
class F1(_PositiveClassMetric):
    """Harmonic mean of the precision and the recall of class 1 in a binary classification."""

    def score_counts(self, counts: ClassCounts) -> float:
        true, predicted, correct = self._select_positive(counts)
        return 2 * correct / (true + predicted)


@dataclass(frozen=True)
class MacroPrecision(CountedMetric):
    """Precision of each class or label that occurs or is predicted, averaged without weights.

    A class that is never predicted scores 0, as in scikit-learn.
    """

    def score_counts(self, counts: ClassCounts) -> float:
        return _average_over_classes(counts, counts.predicted)


@dataclass(frozen=True)
class MacroRecall(CountedMetric):
    """Recall of each class or label that occurs or is predicted, averaged without weights.

    A class that is only predicted scores 0, as in scikit-learn; `BalancedAccuracy` leaves it out.
    """

    def score_counts(self, counts: ClassCounts) -> float:
        return _average_over_classes(counts, counts.true)


@dataclass(frozen=True)
class MacroF1(Metric):
    """F1 score of each class that occurs or is predicted, averaged without weights.

    For multi-label data it is the mean F1 score of the labels that occur or are predicted.

    Attributes:
        absent: Score of a label that neither occurs nor is predicted; None leaves it out.
    """

    absent: float | None = None

    def of(self, evaluated: Evaluated) -> float:
        if (labels := evaluated.each_label()) is not None:
            pairs = [(true == 1, predicted == 1) for true, predicted, _ in labels]
        else:
            true, predicted = evaluated.classes()
            pairs = [(true == c, predicted == c) for c in np.union1d(true, predicted)]
        scores = list[float]()
        for is_true, is_predicted in pairs:
            total = int(is_true.sum()) + int(is_predicted.sum())
            if total:
                scores.append(2 * int((is_true & is_predicted).sum()) / total)
            elif self.absent is not None:
                scores.append(self.absent)
        if not scores:
            raise Undefined("no label occurs or is predicted")
        return float(np.mean(scores))


@dataclass(frozen=True)
class BalancedAccuracy(Metric):
    """Accuracy on each class that occurs, averaged without weights.

    For multi-label data it is the mean of the balanced accuracies of the labels.
    """

    def of(self, evaluated: Evaluated) -> float:
        if (labels := evaluated.each_label()) is not None:
            accuracies = [
                _compute_balanced_accuracy(true, predicted)
                for true, predicted, _ in labels
                if len(true)
            ]
            return float(np.mean(accuracies))
        return _compute_balanced_accuracy(*evaluated.classes())


@dataclass(frozen=True)
class AUROC(Metric):
    """Area under the ROC curve; with more than two classes, the mean of the one-vs-rest areas.

    For multi-label data it is the mean of the areas of the labels.
    """

    def of(self, evaluated: Evaluated) -> float:
        from sklearn.metrics import roc_auc_score

        if (labels := evaluated.each_label()) is not None:
            constant = [i for i, (true, *_) in enumerate(labels) if len(np.unique(true)) < 2]
            if constant:
                raise Undefined(
                    f"it needs both values of every label, but label {constant[0]} has only one"
                    " value"
                )
            ranked = [(true, scores.clip(-_MAX_SCORE, _MAX_SCORE)) for true, _, scores in labels]
            return float(np.mean([roc_auc_score(*pair) for pair in ranked]))
        scores, true = evaluated.scores()
        classes = 2 if scores.ndim == 1 else scores.shape[1]
        absent = sorted({*range(classes)} - {*true.unique().tolist()})
        if absent:
            raise Undefined(f"it needs examples of every class, but class {absent[0]} has none")
        if scores.ndim == 2 and evaluated.require_rule().threshold:
            if classes > 2:
                # Sigmoids of one class against the rest need not sum to 1.
                one_hot = true.cpu().numpy()[:, None] == np.arange(classes)
                return float(cast(float, roc_auc_score(one_hot, to_float64(scores).cpu().numpy())))
            scores = convert_to_logits(to_float64(scores))
        if classes == 2:
            ranked = scores if scores.ndim == 1 else scores[:, 1] - scores[:, 0]
            ranked = to_float64(ranked).clamp(-_MAX_SCORE, _MAX_SCORE)
            return float(cast(float, roc_auc_score(true.cpu().numpy(), ranked.cpu().numpy())))
        probabilities = torch.softmax(to_float64(scores), 1).cpu().numpy()
        area = roc_auc_score(true.cpu().numpy(), probabilities, multi_class="ovr")
        return float(cast(float, area))


@dataclass(frozen=True)
class MeanSquaredError(Metric):
    """Mean squared error over all elements of the targets."""

    higher_is_better: ClassVar[bool] = False

    def of(self, evaluated: Evaluated) -> float:
        return float(_compute_residuals(evaluated).square().mean())


@dataclass(frozen=True)
class MeanAbsoluteError(Metric):
    """Mean absolute error over all elements of the targets."""

    higher_is_better: ClassVar[bool] = False

    def of(self, evaluated: Evaluated) -> float:
        return float(_compute_residuals(evaluated).abs().mean())


@dataclass(frozen=True)
class R2(Metric):
    """Coefficient of determination: 1 - squared error / variance.

    With several target columns it is the mean over the columns whose targets vary.

    Attributes:
        constant: Whether columns with constant targets count too: as 1 if all outputs are exact,
            else as 0.
    """

    constant: bool = False

    def of(self, evaluated: Evaluated) -> float:
        outputs, targets = evaluated.numbers()
        outputs, targets = (t.reshape(len(targets), -1) for t in (outputs, targets))
        counted = torch.ones_like(targets, dtype=torch.bool)
        if (mask := evaluated.find_regression_mask()) is not None:
            counted = mask.reshape(targets.shape).to(targets.device)
        # The variance of equal targets may differ from 0 by rounding.
        largest = targets.masked_fill(~counted, -inf).amax(0)
        varies = largest > targets.masked_fill(~counted, inf).amin(0)
        if len(targets) < 2 or not (self.constant or varies.any()):
            raise Undefined("it needs 2 different targets or more")
        if not outputs.isfinite().all():
            return -inf
        mean = targets.where(counted, 0).sum(0) / counted.sum(0)
        errors = (targets - outputs).where(counted, 0).square().sum(0)
        spread = (targets - mean).where(counted, 0).square().sum(0)
        scores = torch.where(varies, 1 - errors / spread, (errors == 0).double())
        return float(scores[counted.any(0) if self.constant else varies].mean())


def _compute_residuals(evaluated: Evaluated) -> Tensor:
    """Return outputs minus targets, without the ignored targets."""
    outputs, targets = evaluated.numbers()
    errors = outputs - targets
    if (counted := evaluated.find_regression_mask()) is None:
        return errors
    if not counted.any():
        raise Undefined(NO_TARGET_REASON)
    return errors[counted.to(errors.device)]


def check_top_k(k: int, num_classes: int) -> None:
    """Raise ValueError unless k is smaller than the number of classes."""
    if num_classes <= k:
        raise ValueError(
            f"k={k} of {num_classes} classes is always 1, since the top k include every class; use"
            " a smaller k"
        )


def is_in_top_k(scores: Tensor, labels: Tensor, k: int) -> Tensor:
    """Return a mask [m] of the examples whose true class is among their k highest scores.

    `scores` is [m, C] for C classes, and `labels` holds the true classes, [m].
    """
    return (scores.topk(k, dim=1).indices == labels.unsqueeze(1)).any(1)


def count_predictions(true: np.ndarray, predicted: np.ndarray, num_classes: int) -> ClassCounts:
    """Count true and predicted class indices, [m] each, by class."""
    groups = true, predicted, true[true == predicted]
    return ClassCounts(*(np.bincount(one, minlength=num_classes) for one in groups))


def _average_over_classes(counts: ClassCounts, totals: np.ndarray) -> float:
    """Return the mean of `counts.correct / totals` over the classes that occur or are predicted."""
    is_present = counts.true + counts.predicted > 0
    if not is_present.any():
        raise Undefined("no label occurs or is predicted")
    return float(np.mean((counts.correct / totals.clip(1))[is_present]))


def _compute_balanced_accuracy(true_labels: np.ndarray, predicted_labels: np.ndarray) -> float:
    """Compute the mean recall over the classes that occur in `true_labels`."""
    recalls = [np.mean(predicted_labels[true_labels == c] == c) for c in np.unique(true_labels)]
    return float(np.mean(recalls))
