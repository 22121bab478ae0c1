"""The resolved scoring of a run."""

from dataclasses import dataclass, field, replace

from fedlocal.objective.accuracy import PROBABILITY_THRESHOLD, PredictionRule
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
