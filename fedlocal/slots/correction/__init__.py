"""Corrections of the gradient in a local step."""

from fedlocal.slots.correction.base import Correction, NoCorrection
from fedlocal.slots.correction.chain import Chain
from fedlocal.slots.correction.penalties import Proximal, WeightDecay, decay_of, with_decay
from fedlocal.slots.correction.sharpness import AdaptivelySharpnessAware, SharpnessAware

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
