"""Periods: the number of local steps between two synchronizations."""

from fedlocal.slots.period.adacomm import AdaComm
from fedlocal.slots.period.around import BySpeed, Grace, Quorum
from fedlocal.slots.period.base import Period
from fedlocal.slots.period.geometric import GeometricPeriod
from fedlocal.slots.period.schedules import (
    ConstantPeriod,
    Epochs,
    FixedTime,
    GapSet,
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
