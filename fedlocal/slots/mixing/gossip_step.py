"""The gossip step size under compression.

With exact messages a step of 1 mixes fully. With compressed messages the public copies lag behind
the models, and a step that is too large diverges. The theorems give steps that always converge.
"""

from abc import ABC, abstractmethod
from dataclasses import dataclass, replace
from typing import Literal, Self

from fedlocal.slots.compress import contraction
from fedlocal.slots.compress.base import Compressor
from fedlocal.slots.mixing.graph import compute_laplacian_norm, spectral_gap
from fedlocal.slots.mixing.graph_kinds import Graph
from fedlocal.vectors.trees import ParamSpec

GossipStep = float | Literal["theory"]


@dataclass(frozen=True)
class SafeStep(ABC):
    """Base class of formulas for a step size with which compressed gossip provably converges.

    The step size sets how far a model moves toward its neighbors, and depends on the graph and the
    compressor. The formulas cover the worst case. In practice steps a thousand times as large are
    stable and mix far better, so the papers' experiments tune the step size.

    Attributes:
        compressor: Compressor of the messages.
        size: Length P of the parameter vector; set by `bind`.
    """

    compressor: Compressor
    size: int = 0

    def __post_init__(self) -> None:
        """Raise ValueError if the compressor's contraction factor delta is unknown."""
        contraction(self.compressor, max(1, self.size))

    def bind(self, spec: ParamSpec) -> Self:
        """Return the rule for a model with these layers."""
        return replace(self, compressor=self.compressor.bind(spec), size=spec.size)

    def compute_step_for_graph(self, graph: Graph, num_clients: int) -> float:
        """Return the gossip step size gamma for `num_clients` clients on `graph`."""
        gap = spectral_gap(graph, num_clients)
        beta = compute_laplacian_norm(graph, num_clients)
        return self.compute_step(gap, beta, contraction(self.compressor, self.size))

    @staticmethod
    @abstractmethod
    def compute_step(gap: float, spread: float, delta: float) -> float:
        """Return the gossip step size gamma that the convergence theorem prescribes.

        Args:
            gap: rho = 1 - |lambda_2|, the spectral gap of the mixing matrix W.
            spread: beta = |I - W|_2.
            delta: Contraction factor of the compressor.
        """


@dataclass(frozen=True)
class ChocoStep(SafeStep):
    """The gossip step size with which CHOCO-Gossip provably converges.

    Reference: Koloskova et al. 2019, theorem 2 (https://arxiv.org/abs/1902.00340).
    """

    @staticmethod
    def compute_step(gap: float, spread: float, delta: float) -> float:
        denominator = 16 * gap + gap**2 + 4 * spread**2 + 2 * gap * spread**2 - 8 * gap * delta
        return gap**2 * delta / denominator


@dataclass(frozen=True)
class SparqStep(SafeStep):
    """The gossip step size with which SPARQ-SGD provably converges.

    Reference: Singh et al. 2019, theorem 1 (https://arxiv.org/abs/1910.14280).
    """

    @staticmethod
    def compute_step(gap: float, spread: float, delta: float) -> float:
        denominator = 64 * gap + gap**2 + 16 * spread**2 + 8 * gap * spread**2 - 16 * gap * delta
        return 2 * gap * delta / denominator
