"""The rule for which round's model a run has, and for where a run folder holds each round's models.

A run has one model: that of its selected round, or else that of its last round. Results, files,
predictions, reports and sites all follow `select_round`.
"""

from collections.abc import Mapping
from typing import Any

# Suffixes of the files of the best and of the last round. The run's own model has none.
BEST = ".best"
LAST = ".last"
# Key in the summary for the round of the files without a suffix; without it, that is the last one.
MODEL_ROUND = "model_round"


def select_round(best_round: int | None, divergence: str | None) -> int | None:
    """Return the round that a run selects; None if it keeps no best round, or has diverged.

    An earlier round's model and scores would hide a divergence.
    """
    return None if divergence else best_round


def read_selected_round(summary: Mapping[str, Any]) -> int | None:
    """Return the round that the run of a summary selects; None if it selects none."""
    return select_round(summary.get("best_round"), summary.get("divergence"))


def choose_model_suffix(summary: Mapping[str, Any], best: bool | None = None) -> str:
    """Return the suffix of the files that hold a stored run's model.

    With `best=True` it is the model of the best round, and with False that of the last round.

    >>> summary = {"round": 9, "best_round": 4, "model_round": 4}
    >>> [choose_model_suffix(summary, best) for best in (None, True, False)]
    ['', '.best', '.last']
    >>> [choose_model_suffix({"round": 9, "best_round": 4}, best) for best in (None, True, False)]
    ['.best', '.best', '']
    """
    if best:
        return BEST
    last = summary.get("round")
    wanted = (best is None and read_selected_round(summary)) or last
    if wanted == summary.get(MODEL_ROUND, last):
        return ""
    return LAST if wanted == last else BEST
