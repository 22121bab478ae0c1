"""Periods: the number of local steps between two synchronizations."""

from fedlocal.slots.period.adaptive import AdaComm, BySpeed, Grace, Quorum
from fedlocal.slots.period.base import (
    ConstantPeriod,
    Epochs,
    FixedTime,
    GapSet,
    GeometricPeriod,
    Period,
    StepPeriod,
    SwitchPeriod,
    check_period,
    period_of,
)

__all__ = [
    "AdaComm",
    "BySpeed",
    "ConstantPeriod",
    "Epochs",
    "FixedTime",
    "GapSet",
    "GeometricPeriod",
    "Grace",
    "Period",
    "Quorum",
    "StepPeriod",
    "SwitchPeriod",
    "check_period",
    "period_of",
]
