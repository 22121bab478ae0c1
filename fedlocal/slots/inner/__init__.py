"""Client optimizers and their learning rate schedules."""

from fedlocal.slots.inner.adamw import Adam, AdamW
from fedlocal.slots.inner.averaged import WeightedIterate
from fedlocal.slots.inner.base import SGD, Buffers, ConstantRate, InnerOptimiser, Rate
from fedlocal.slots.inner.lars import LARS
from fedlocal.slots.inner.lr_schedules import (
    CosineRate,
    ExponentialRate,
    InverseTimeRate,
    LinearRate,
    StepRate,
    WarmupRate,
    step_rate,
    stich_rate,
)
from fedlocal.slots.inner.muon import Muon
from fedlocal.slots.inner.sgd import Momentum, sgd

__all__ = [
    "LARS",
    "SGD",
    "Adam",
    "AdamW",
    "Buffers",
    "ConstantRate",
    "CosineRate",
    "ExponentialRate",
    "InnerOptimiser",
    "InverseTimeRate",
    "LinearRate",
    "Momentum",
    "Muon",
    "Rate",
    "StepRate",
    "WarmupRate",
    "WeightedIterate",
    "sgd",
    "step_rate",
    "stich_rate",
]
