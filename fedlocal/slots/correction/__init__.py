"""Corrections of the gradient in a local step."""

from fedlocal.slots.correction.base import Correction, NoCorrection
from fedlocal.slots.correction.chain import Chain
from fedlocal.slots.correction.proximal import Proximal
from fedlocal.slots.correction.sharpness import AdaptivelySharpnessAware, SharpnessAware
from fedlocal.slots.correction.weight_decay import WeightDecay, decay_of, with_decay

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
