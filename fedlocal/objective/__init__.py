"""The objective: a user's model and loss as pure functions of flat vectors."""

from fedlocal.objective.checks.rowwise_check import padding_is_exact
from fedlocal.objective.construction import BuiltObjective, build_objective, check_test_set
from fedlocal.objective.gradients import clip_to_norm
from fedlocal.objective.layout import Layout
from fedlocal.objective.objective import Loss, Objective, StepOptions

__all__ = [
    "BuiltObjective",
    "Layout",
    "Loss",
    "Objective",
    "StepOptions",
    "build_objective",
    "check_test_set",
    "clip_to_norm",
    "padding_is_exact",
]
