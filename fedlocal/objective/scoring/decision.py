"""The resolved scoring of a run, and its application to outputs and targets."""

from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from torch import Tensor

from fedlocal.objective.accuracy import PROBABILITY_THRESHOLD, PredictionRule
from fedlocal.objective.metrics import Evaluated
from fedlocal.objective.scoring.settings import Scoring, describe_scoring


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
        threshold = PROBABILITY_THRESHOLD if self.scoring.outputs == "probabilities" else 0.0
        return PredictionRule(self.axis, threshold, self.scoring.ignore_index, self.lowest)

    def add_conflict(self, warning: str) -> "Decision":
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


class ScoredSet(Evaluated):
    """The input of a metric: a model's outputs, the targets, and how to interpret them.

    Attributes:
        scoring: The task type, the kind of outputs and the ignored target value. It is a plain
            attribute, because the fields of the named tuple `Evaluated` must not change.
    """

    scoring: Scoring

    def _replace(self, **changes: Any) -> "ScoredSet":  # type: ignore[override]
        replaced = super()._replace(**changes)
        replaced.scoring = self.scoring
        return replaced

    def labels(self) -> tuple[np.ndarray, np.ndarray, np.ndarray] | None:
        return self._tabulate_labels().labels() if self.scoring.task == "multilabel" else None

    def each_label(self) -> list[tuple[np.ndarray, np.ndarray, np.ndarray]] | None:
        return self._tabulate_labels().each_label() if self.scoring.task == "multilabel" else None

    def _tabulate_labels(self) -> Evaluated:
        """Reshape to one column per label; labels are image channels, or else the last axis."""
        if self.targets.dim() < 2:
            return Evaluated(*self)
        axis = 1 if self.targets.dim() > 3 else -1
        outputs = self.outputs.reshape(self.targets.shape).movedim(axis, -1)
        targets = self.targets.movedim(axis, -1)
        return Evaluated(outputs.flatten(end_dim=-2), targets.flatten(end_dim=-2), self.rule)

    def _find_regression_mask(self) -> Tensor | None:
        counted = ~self.targets.isnan()
        if self.scoring.ignore_index is not None:
            counted &= self.targets != self.scoring.ignore_index
        return None if counted.all() else counted


def build_metric_input(decision: Decision, output: Tensor, targets: Tensor) -> ScoredSet:
    """Bundle a model's outputs and the targets into the object that metrics take.

    `decision` supplies the task type and the rule that converts outputs into predicted classes.
    """
    scored = ScoredSet(output, targets, decision.rule)
    scored.scoring = decision.scoring
    return scored
