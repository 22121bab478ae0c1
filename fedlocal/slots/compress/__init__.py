"""Compressors of uploads and broadcasts."""

from fedlocal.slots.compress.base import Compressor, Field, Identity, OptionalField
from fedlocal.slots.compress.bins import BinMeans
from fedlocal.slots.compress.casts import Cast
from fedlocal.slots.compress.chunks import DCT, ChunkedTopK
from fedlocal.slots.compress.error_bounds import contraction
from fedlocal.slots.compress.error_reset import ErrorReset
from fedlocal.slots.compress.event_trigger import Triggered
from fedlocal.slots.compress.feedback import (
    DecayedFeedback,
    ErrorFeedback,
    decayed_feedback,
    error_feedback,
    has_error_feedback,
)
from fedlocal.slots.compress.link_options import link
from fedlocal.slots.compress.lowrank import PowerSGD
from fedlocal.slots.compress.masked import Fragments, Mask, Masked, RandomMask
from fedlocal.slots.compress.per_layer import PerLayer
from fedlocal.slots.compress.quantise import QSGD, Natural, ScaledSign, TernGrad
from fedlocal.slots.compress.quantized_topk import QuantisedTopK
from fedlocal.slots.compress.sparse import RandomK, TopK
from fedlocal.slots.compress.wrappers import Contractive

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
