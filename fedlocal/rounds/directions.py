"""Directions of metrics (larger or smaller is better), for goals, best rounds and reports.

fedlocal's own metrics are declared here. Other metrics declare `higher_is_better`, and a run's
summary keeps that for its reports. Only where neither exists does the name decide.
"""

from collections.abc import Mapping

# Key in a summary of the columns whose declared direction their names would not give.
DECLARED = "higher_is_better"

# Built-in metrics; True means that larger values are better.
BUILT_IN = {"loss": False, "accuracy": True, "r2": True, "perplexity": False}
# The same by words in a name, of which the last one decides: `f1_loss` is a loss.
_SMALLER = ("mse", "mae", "brier", "epsilon", "bytes", "seconds", "steps", "round")
_LARGER = ("f1", "auroc", "top_k", "speed_up")
_WORDS = dict.fromkeys(_SMALLER, False) | dict.fromkeys(_LARGER, True) | BUILT_IN
# Whole names of scores that reports compute from predictions.
_OF_PREDICTIONS = ("auc", "sensitivity", "specificity")


def direction_by_name(column: str) -> int:
    """Return 1 if larger values are better, -1 if smaller ones are, and 0 if the name is silent.

    >>> [direction_by_name(name) for name in ("test_perplexity", "client_accuracy_mean", "lr")]
    [-1, 1, 0]
    """
    last = max(_WORDS, key=column.rfind)
    if last not in column:
        return int(column in _OF_PREDICTIONS)
    return 1 if _WORDS[last] else -1


def beyond_names(columns: Mapping[str, bool | None]) -> dict[str, bool]:
    """Return the declared directions that `direction_by_name` would miss or get wrong.

    >>> beyond_names({"test_loss": False, "test_background_iou": True, "test_other": None})
    {'test_background_iou': True}
    """
    return {
        column: is_larger
        for column, is_larger in columns.items()
        if is_larger is not None and direction_by_name(column) != (1 if is_larger else -1)
    }
