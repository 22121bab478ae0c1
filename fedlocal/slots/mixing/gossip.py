"""Gossip between neighbors: cooperative SGD, and the mixing of compressed public copies.

A node sends the compressed difference between its model and its public copy, and both sides add
the message to the copy. The error of a message is part of the next difference, so no residual is
needed.

    Koloskova, Stich, Jaggi. Decentralized Stochastic Optimization and Gossip Algorithms with
    Compressed Communication. ICML 2019. https://arxiv.org/abs/1902.00340
    Koloskova, Lin, Stich, Jaggi. Decentralized Deep Learning with Arbitrary Communication
    Compression. ICLR 2020. https://arxiv.org/abs/1907.09356

With exact messages a gossip step of 1 mixes fully. With compressed ones the copies lag behind
the models, and a step that is too large diverges. The theorems give steps that always converge.

Cooperative SGD mixes the models by a matrix, with optional auxiliary nodes.

    Wang, Joshi. Cooperative SGD: A Unified Framework for the Design and Analysis of
    Local-Update SGD Algorithms. JMLR 2021. https://arxiv.org/abs/1808.07576

Paper symbol -> name here: W -> graph, v -> auxiliary, X -> anchor and the auxiliary rows, one row
per column of the paper.
"""

from abc import ABC, abstractmethod
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, ClassVar, Literal, NamedTuple, Self, get_args

import numpy as np
import torch
from torch import Tensor

from fedlocal.slots.capabilities import Elementwise, SendsStartModel
from fedlocal.slots.component import Guarantee, Round, Switches
from fedlocal.slots.compress import Contractive, contraction, has_error_feedback
from fedlocal.slots.compress.base import Compressor
from fedlocal.slots.mixing.base import OwnModels
from fedlocal.slots.mixing.graph import (
    TOLERANCE,
    build_adjacency,
    check_graph,
    compute_gossip_update,
    compute_laplacian_norm,
    describe,
    spectral_gap,
)
from fedlocal.slots.mixing.topology import Graph
from fedlocal.utils.checks import check_integer
from fedlocal.vectors.trees import ParamSpec

if TYPE_CHECKING:
    from fedlocal.slots.mixing.topology import Links


Order = Literal["compress_first", "mix_first"]
GossipStep = float | Literal["theory"]
CombineOrder = Literal["adapt_then_combine", "combine_then_adapt"]


class GossipClientState(NamedTuple):
    """The state that a `CompressedGossip` client keeps between rounds.

    Attributes:
        own: x_i, the client's model after its last local steps, [P].
        public_copy: x-hat_i, the approximation of x_i that the neighbors have built from the
            client's compressed messages, [P].
    """

    own: Tensor
    public_copy: Tensor


class PublicCopies(NamedTuple):
    """The state of `CompressedGossip`: each client's model as its neighbors know it.

    Attributes:
        public_copies: For each of the K clients, the approximation x-hat_i of its model, which is
            the sum of its decoded messages so far, [K, P].
    """

    public_copies: Tensor


@dataclass(frozen=True)
class CompressedGossip(OwnModels, SendsStartModel):
    """Gossip averaging with compressed messages, as in CHOCO-SGD.

    The neighbors of client i hold an approximation x-hat_i of its model x_i, the public copy, which
    starts at 0. The client sends the compressed difference x_i - x-hat_i, which is added to the
    copy. With the graph's weights w_ij, then x_i <- x_i + gamma sum_j w_ij (x-hat_j - x-hat_i).

    Attributes:
        graph: Communication graph, the same in every round.
        step: The consensus factor gamma, or a rule that computes gamma.
        order: "compress_first" encodes the models after the local steps, and mixes them at once.
            "mix_first" encodes the models before the local steps, so that communication may overlap
            with them, and takes gradients at the mixed models.
    """

    graph: Graph
    step: float | SafeStep
    order: Order = "compress_first"
    batched_fields: ClassVar[tuple[str, ...]] = ("step",)

    def __post_init__(self) -> None:
        if self.order not in get_args(Order):
            raise ValueError(f"order must be compress_first or mix_first, got {self.order!r}")
        if isinstance(self.step, str) or not (
            isinstance(self.step, SafeStep) or 0 < self.step <= 1
        ):
            raise ValueError(
                f"gossip_step must be in (0, 1], or theory, got {self.step}; 1 mixes fully, and"
                " stronger compression needs a smaller step"
            )

    @property
    def switches(self) -> Switches:  # type: ignore[override]
        """Communication overlaps computation if models from before the local steps are mixed."""
        return Switches(waits=False) if self.order == "mix_first" else Switches()

    def bind(self, spec: ParamSpec) -> CompressedGossip:
        step = self.step.bind(spec) if isinstance(self.step, SafeStep) else self.step
        return replace(self, step=step)

    def describe(self, num_clients: int) -> str:
        graph_text = describe(self.graph, num_clients)
        return f"{graph_text}, gossip step {self._compute_gamma(num_clients):.3g}"

    def links(self, round_index: int, num_clients: int) -> Links:
        return build_adjacency(self.graph, round_index, num_clients)

    def anchor(self, x: Tensor, num_clients: int) -> Tensor:
        # A row is a node's next pull: gamma (sum_j w_ij x-hat_j - x-hat_i).
        return torch.zeros_like(x).repeat(num_clients, 1)

    def memory(self, x: Tensor) -> GossipClientState:
        return GossipClientState(x, torch.zeros_like(x))

    def init(self, x: Tensor, num_clients: int) -> PublicCopies:
        check_graph(self.graph, num_clients, symmetric=True, nonnegative=True)
        if self.graph.rounds(num_clients) > 1:
            raise ValueError(
                f"graph={self.graph} changes from round to round, and a node that misses a"
                " neighbor's message has a wrong copy of its model; use a constant graph, such as"
                " ring or torus"
            )
        return PublicCopies(torch.zeros_like(x).repeat(num_clients, 1))

    def begin(self, memory: GossipClientState, incoming: Tensor) -> tuple[Tensor, Tensor]:
        return memory.own + incoming, memory.public_copy

    def sends_start_model(self) -> bool:
        return self.order == "mix_first"

    def transmitted_model(self, start: Tensor, x: Tensor) -> Tensor:
        return start if self.order == "mix_first" else x

    def end(self, memory: GossipClientState, x: Tensor, public_copy: Tensor) -> GossipClientState:
        return GossipClientState(x, public_copy)

    def mix(
        self, state: PublicCopies, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, PublicCopies]:
        public_copies = state.public_copies.index_add(0, clients, received)
        step = self._compute_gamma(len(public_copies))
        move = compute_gossip_update(self.graph, info.round_index, public_copies, step)
        return move - anchor, PublicCopies(public_copies)

    def _compute_gamma(self, num_clients: int) -> float:
        """Return the gossip step gamma, computing it from the graph for a `SafeStep`."""
        step = self.step
        if not isinstance(step, SafeStep):
            return step
        gap = spectral_gap(self.graph, num_clients)
        spread = compute_laplacian_norm(self.graph, num_clients)
        return step.compute_step(gap, spread, contraction(step.compressor, step.size))


def resolve_gossip_step_size(
    step_size: GossipStep, formula_class: type[SafeStep], compressor: Compressor
) -> float | SafeStep:
    """Turn the setting `gossip_step` into a step size, or into an object that computes one.

    A number is returned unchanged. "theory" gives an instance of `formula_class`, which later
    derives a provably convergent step size from the graph and the compressor's error bound.
    """
    return formula_class(compressor) if step_size == "theory" else step_size


def build_gossip_compressor(compressor: Compressor) -> Contractive:
    """Wrap a compressor so that its expected error is smaller than its input, as gossip requires.

    The wrapper scales the output of an unbiased compressor down, and changes no other.

    Raises:
        ValueError: The compressor has error feedback, which would add an error twice.
    """
    if has_error_feedback(compressor):
        raise ValueError(
            f"gossip needs a compressor without error feedback, got {compressor}: the next"
            " difference contains the error, and a residual would add it twice. Use the inner"
            " compressor, or error_feedback=false"
        )
    return Contractive(compressor)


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


class AuxiliaryModels(NamedTuple):
    """The server's state in cooperative SGD: extra models that belong to no client.

    Attributes:
        models: The v auxiliary models, [v, P]. They are averaged with the clients' models but take
            no gradient steps, like the center variable of elastic averaging.
    """

    models: Tensor


@dataclass(frozen=True)
class Cooperative(OwnModels, Elementwise):
    """Cooperative SGD: each node's model becomes a weighted average of its neighbors' models.

    The nodes are the K clients and v auxiliary models, which take no gradient steps. With models X,
    gradients G and the graph's mixing matrix W, the update is X <- (X - lr G) W^T.

    Each client starts a round from its own model. Neighbors do not hold that model, so a message
    counts as a whole model. A lossy uplink is therefore not supported; use `CompressedGossip` for
    compression.

    Attributes:
        graph: Graph of K + v nodes; the last v are the auxiliary variables.
        auxiliary: v, the number of auxiliary variables.
        order: "adapt_then_combine" mixes the models after the local steps. "combine_then_adapt",
            the order of D-PSGD, mixes the models from before the local steps and adds the local
            steps unmixed.
    """

    graph: Graph
    auxiliary: int = 0
    order: CombineOrder = "adapt_then_combine"

    def __post_init__(self) -> None:
        if self.order not in get_args(CombineOrder):
            raise ValueError(
                f"order must be {' or '.join(get_args(CombineOrder))}, got {self.order!r}"
            )
        check_integer("auxiliary", self.auxiliary, 0)

    @property
    def switches(self) -> Switches:  # type: ignore[override]
        """Communication overlaps computation if models from before the local steps are mixed."""
        return Switches(waits=False) if self.order == "combine_then_adapt" else Switches()

    @property
    def requires(self) -> frozenset[Guarantee]:
        """A lossless uplink as well: a delta is useful only to nodes that hold the previous row."""
        return super().requires | {Guarantee.LOSSLESS_UPLINK}

    def describe(self, num_clients: int) -> str:
        line = describe(self.graph, num_clients + self.auxiliary)
        if self.auxiliary:
            return f"{line}; {self.auxiliary} of them auxiliary, on a server"
        return line

    def links(self, round_index: int, num_clients: int) -> Links | None:
        # Auxiliary variables are held by a server, which then does all of the mixing.
        return None if self.auxiliary else build_adjacency(self.graph, round_index, num_clients)

    def anchor(self, x: Tensor, num_clients: int) -> Tensor:
        return x.repeat(num_clients, 1)

    def init(self, x: Tensor, num_clients: int) -> AuxiliaryModels:
        nodes = num_clients + self.auxiliary
        check_graph(self.graph, nodes, columns=not self.auxiliary)
        _check_equal_stationary_weights(self.graph, nodes, num_clients)
        return AuxiliaryModels(x.repeat(self.auxiliary, 1))

    def consensus(self, state: AuxiliaryModels, anchor: Tensor) -> Tensor | None:
        # The paper's u, the mean with the auxiliary variables, which a doubly stochastic W keeps.
        return _stack_node_models(anchor, state).mean(0) if self.auxiliary else None

    def mix(
        self, state: AuxiliaryModels, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, AuxiliaryModels]:
        models = _stack_node_models(anchor, state)
        steps = torch.zeros_like(models).index_add_(0, clients, received)
        mixed = models + steps if self.order == "adapt_then_combine" else models
        move = compute_gossip_update(self.graph, info.round_index, mixed).add_(steps)
        return move[: len(anchor)], AuxiliaryModels(state.models + move[len(anchor) :])


def _stack_node_models(client_models: Tensor, state: AuxiliaryModels) -> Tensor:
    """Return the K clients' models followed by the server's v auxiliary models, [K + v, P]."""
    return torch.cat([client_models, state.models]) if len(state.models) else client_models


def _check_equal_stationary_weights(graph: Graph, num_nodes: int, num_clients: int) -> None:
    """Raise ValueError unless repeated averaging over the graph weights all clients equally.

    The first `num_clients` nodes are clients, and the others are auxiliary models. The nodes'
    weights in the limit are the vector p with p @ W = p, for the mixing matrix W. They are equal if
    the columns of W sum to 1; only other matrices need a computation of cubic time.
    """
    turns = range(graph.rounds(num_nodes))
    if all(np.allclose(graph.sparse_matrix(t, num_nodes).sum(0), 1, 0, TOLERANCE) for t in turns):
        return
    matrices = graph.cycle(num_nodes)
    system = np.vstack([matrices.mean(0).T - np.eye(num_nodes), np.ones(num_nodes)])
    influence = np.linalg.lstsq(system, np.eye(num_nodes + 1)[num_nodes], rcond=None)[0]
    is_stationary = np.abs(influence @ matrices - influence).max() < TOLERANCE
    if not is_stationary or np.ptp(influence[:num_clients]) > TOLERANCE:
        raise ValueError(
            "W gives the clients unequal weights in the consensus model,"
            f" {np.round(influence[:num_clients], 4).tolist()}; make its columns sum to 1"
        )
