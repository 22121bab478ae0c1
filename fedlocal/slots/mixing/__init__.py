"""Aggregation and gossip rules that several strategies share."""

from fedlocal.slots.mixing.base import (
    ClassMeans,
    MessageCounts,
    Mixing,
    OwnModels,
    WeightedMean,
    Weights,
)
from fedlocal.slots.mixing.cooperative import Cooperative
from fedlocal.slots.mixing.gossip import CompressedGossip
from fedlocal.slots.mixing.graph import as_graph, check_graph, describe, spectral_gap
from fedlocal.slots.mixing.graph_kinds import ErdosRenyi, Given, Graph, RandomPairs
from fedlocal.slots.mixing.private import (
    AdaptivelyClippedMean,
    MeanOfNoisyChanges,
    PrivateMean,
    TreeMean,
)
from fedlocal.slots.mixing.robust.base import RobustRule
from fedlocal.slots.mixing.robust.bucketing import Bucketing
from fedlocal.slots.mixing.robust.bulyan import Bulyan
from fedlocal.slots.mixing.robust.centered_clipping import CenteredClipping
from fedlocal.slots.mixing.robust.fltrust import FLTrust
from fedlocal.slots.mixing.robust.geometric_median import GeometricMedian
from fedlocal.slots.mixing.robust.krum import Krum, MultiKrum
from fedlocal.slots.mixing.robust.median import Median, TrimmedMean
from fedlocal.slots.mixing.robust.nearest_neighbour_mixing import NearestNeighbourMixing
from fedlocal.slots.mixing.robust.norm_bound import NormBound
from fedlocal.slots.mixing.screening import Screening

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
