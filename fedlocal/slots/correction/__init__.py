"""Corrections of the gradient in a local step."""

from fedlocal.slots.correction.base import Correction, NoCorrection
from fedlocal.slots.correction.chain import Chain, decay_of, with_decay
from fedlocal.slots.correction.regularizers import (
    AdaptivelySharpnessAware,
    Proximal,
    SharpnessAware,
    WeightDecay,
)

__all__ = [
    "AdaptivelySharpnessAware",
    "Chain",
    "Correction",
    "NoCorrection",
    "Proximal",
    "SharpnessAware",
    "WeightDecay",
    "decay_of",
    "with_decay",
]
