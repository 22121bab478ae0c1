"""Compressors of uploads and broadcasts."""

from fedlocal.slots.compress.base import Compressor, Field, Identity, OptionalField
from fedlocal.slots.compress.feedback import (
    DecayedFeedback,
    ErrorFeedback,
    ErrorReset,
    Triggered,
    decayed_feedback,
    error_feedback,
    has_error_feedback,
    link,
)
from fedlocal.slots.compress.masked import Fragments, Mask, Masked, RandomMask
from fedlocal.slots.compress.matrices import DCT, ChunkedTopK, PowerSGD
from fedlocal.slots.compress.quantise import QSGD, BinMeans, Cast, Natural, ScaledSign, TernGrad
from fedlocal.slots.compress.sparse import QuantisedTopK, RandomK, TopK
from fedlocal.slots.compress.stable_rate import contraction
from fedlocal.slots.compress.wrappers import Contractive, PerLayer

__all__ = [
    "DCT",
    "QSGD",
    "BinMeans",
    "Cast",
    "ChunkedTopK",
    "Compressor",
    "Contractive",
    "DecayedFeedback",
    "ErrorFeedback",
    "ErrorReset",
    "Field",
    "Fragments",
    "Identity",
    "Mask",
    "Masked",
    "Natural",
    "OptionalField",
    "PerLayer",
    "PowerSGD",
    "QuantisedTopK",
    "RandomK",
    "RandomMask",
    "ScaledSign",
    "TernGrad",
    "TopK",
    "Triggered",
    "contraction",
    "decayed_feedback",
    "error_feedback",
    "has_error_feedback",
    "link",
]
