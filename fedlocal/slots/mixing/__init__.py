"""Aggregation and gossip rules that several strategies share."""

from fedlocal.slots.mixing.base import (
    ClassMeans,
    MessageCounts,
    Mixing,
    OwnModels,
    Screening,
    WeightedMean,
    Weights,
)
from fedlocal.slots.mixing.gossip import CompressedGossip, Cooperative
from fedlocal.slots.mixing.graph import as_graph, check_graph, describe, spectral_gap
from fedlocal.slots.mixing.private import (
    AdaptivelyClippedMean,
    MeanOfNoisyChanges,
    PrivateMean,
    TreeMean,
)
from fedlocal.slots.mixing.robust.base import Bucketing, NearestNeighbourMixing, RobustRule
from fedlocal.slots.mixing.robust.bulyan import Bulyan
from fedlocal.slots.mixing.robust.centered_clipping import CenteredClipping
from fedlocal.slots.mixing.robust.fltrust import FLTrust
from fedlocal.slots.mixing.robust.geometric_median import GeometricMedian
from fedlocal.slots.mixing.robust.krum import Krum, MultiKrum
from fedlocal.slots.mixing.robust.median import Median, TrimmedMean
from fedlocal.slots.mixing.robust.norm_bound import NormBound
from fedlocal.slots.mixing.topology import ErdosRenyi, Given, Graph, RandomPairs

__all__ = [
    "AdaptivelyClippedMean",
    "Bucketing",
    "Bulyan",
    "CenteredClipping",
    "ClassMeans",
    "CompressedGossip",
    "Cooperative",
    "ErdosRenyi",
    "FLTrust",
    "GeometricMedian",
    "Given",
    "Graph",
    "Krum",
    "MeanOfNoisyChanges",
    "Median",
    "MessageCounts",
    "Mixing",
    "MultiKrum",
    "NearestNeighbourMixing",
    "NormBound",
    "OwnModels",
    "PrivateMean",
    "RandomPairs",
    "RobustRule",
    "Screening",
    "TreeMean",
    "TrimmedMean",
    "WeightedMean",
    "Weights",
    "as_graph",
    "check_graph",
    "describe",
    "spectral_gap",
]
