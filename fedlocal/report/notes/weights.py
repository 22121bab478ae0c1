"""Mark the methods that weight unequal clients equally, beside methods that do not."""

from fedlocal.report.notes.protocols import ASPECTS, describe_training_setup
from fedlocal.report.selection.groups import Caveat, Group

_ASPECT = "client weights"


def mark_equal_weights(groups: list[Group]) -> list[Group]:
    """Return the groups, with a mark on those with equal weights if others are weighted.

    Clients of one size need no mark, and neither does a row whose setting shows its weights.
    """
    weights = [describe_training_setup(group.runs[0])[_ASPECT] for group in groups]
    if {"examples", "batch_size"}.isdisjoint(weights):
        return groups
    return [
        group._replace(caveats=group.caveats | {Caveat.EQUAL_WEIGHTS})
        if name == "uniform" and name not in map(group.settings.get, ASPECTS[_ASPECT])
        else group
        for group, name in zip(groups, weights, strict=True)
    ]
