"""Recognize the aggregation rules that weight clients by their batch sizes."""

from fedlocal.slots.mixing.base import Mixing, WeightedMean
from fedlocal.slots.mixing.screening import Screening


def weighs_batches(mixing: Mixing) -> bool:
    """Return whether a rule, or a rule that it wraps, has `weights="batch_size"`."""
    if isinstance(mixing, WeightedMean | Screening):
        return isinstance(mixing.weights, str) and mixing.weights == "batch_size"
    return any(weighs_batches(part) for part in vars(mixing).values() if isinstance(part, Mixing))
