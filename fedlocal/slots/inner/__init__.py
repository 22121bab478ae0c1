"""Client optimizers and their learning rate schedules."""

from fedlocal.slots.inner.adamw import Adam, AdamW, Muon
from fedlocal.slots.inner.base import SGD, Buffers, ConstantRate, InnerOptimiser, Rate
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
from fedlocal.slots.inner.sgd import LARS, Momentum, sgd
from fedlocal.slots.inner.wrappers import WeightedIterate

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
