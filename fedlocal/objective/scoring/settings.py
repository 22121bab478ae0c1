"""The user's settings for scoring a model's outputs, and the resolved scoring of a run."""

from dataclasses import dataclass, field, replace
from numbers import Integral
from typing import Literal, get_args

from fedlocal.objective.accuracy import PROBABILITY_THRESHOLD, PredictionRule

TaskName = Literal["multiclass", "binary", "multilabel", "regression"]
Outputs = Literal["logits", "probabilities"]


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
        _check_choice("task", self.task, get_args(TaskName))
        _check_choice("outputs", self.outputs, get_args(Outputs))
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


def _check_choice(name: str, value: object, choices: tuple[str, ...]) -> None:
    """Raise ValueError unless the setting `scoring.<name>` is None or one of the `choices`."""
    if value is not None and value not in choices:
        raise ValueError(f"scoring.{name} must be one of {', '.join(choices)}, got {value!r}")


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
