"""Cooperative SGD: mixing of models by a matrix, with optional auxiliary nodes.

    Wang, Joshi. Cooperative SGD: A Unified Framework for the Design and Analysis of
    Local-Update SGD Algorithms. JMLR 2021. https://arxiv.org/abs/1808.07576

Paper symbol -> name here: W -> graph, v -> auxiliary, X -> anchor and the auxiliary rows, one row
per column of the paper.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, NamedTuple, get_args

import numpy as np
import torch
from torch import Tensor

from fedlocal.slots.capabilities import Elementwise
from fedlocal.slots.guarantees import Guarantee, Round, Switches
from fedlocal.slots.mixing.base import OwnModels
from fedlocal.slots.mixing.graph import (
    TOLERANCE,
    build_adjacency,
    check_graph,
    compute_gossip_update,
    describe,
)
from fedlocal.slots.mixing.graph_kinds import Graph
from fedlocal.utils.checks import check_integer

if TYPE_CHECKING:
    from fedlocal.slots.mixing.topology import Links

CombineOrder = Literal["adapt_then_combine", "combine_then_adapt"]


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
        """Raise ValueError for an unknown order or a negative number of auxiliary variables."""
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
    """Return the K clients' models followed by the server's v auxiliary models, [K + v, P].

    Without auxiliary models, `client_models` itself is returned.
    """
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
