"""The user's settings for scoring a model's outputs against the targets."""

from dataclasses import dataclass
from numbers import Integral
from typing import Literal, get_args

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
