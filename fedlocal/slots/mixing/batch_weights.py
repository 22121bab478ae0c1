"""Recognize the aggregation rules that weight clients by their batch sizes."""

from fedlocal.slots.mixing.base import Mixing


def is_weighted_by_batch_size(mixing: object) -> bool:
    """Return whether an aggregation rule, or one nested in it, has `weights="batch_size"`."""
    if isinstance(mixing, tuple | list):
        return any(map(is_weighted_by_batch_size, mixing))
    if not isinstance(mixing, Mixing):
        return False
    if isinstance(weights := getattr(mixing, "weights", None), str):
        return weights == "batch_size"
    parts = *vars(mixing).values(), *vars(type(mixing)).values()
    return any(is_weighted_by_batch_size(part) for part in parts if type(part) is not type(mixing))
