"""Server optimizers."""

from fedlocal.slots.outer.base import OuterOptimiser, OuterSGD, SlowMomentum

__all__ = ["OuterOptimiser", "OuterSGD", "SlowMomentum"]
