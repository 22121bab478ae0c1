"""RelaySGD: decentralized SGD on a tree that relays models instead of averaging them by gossip.

A client sends each neighbor the sum of its own model and the last messages from its other
neighbors. Every client therefore computes the uniform mean of all clients' models, in which each
model is delayed according to its distance in the tree.

    Vogels, He, Koloskova, Karimireddy, Lin, Stich, Jaggi. RelaySum for Decentralized Deep Learning
    on Heterogeneous Data. NeurIPS 2021. https://arxiv.org/abs/2110.04175

Paper symbol -> name here: gamma -> lr, m_(i->j) -> messages, the spanning tree -> graph. The edge
weights of the graph are ignored.

Differences from the paper:

- Until the first model of a distant client arrives, the initial model takes its place, as in the
  authors' code. The paper's algorithm instead divides by the number of models received. Messages
  therefore carry no count here.
- There is one tree. The paper's experiments use two trees and send half of the model over each.
"""

from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import torch
from torch import Tensor

from fedlocal.slots import Rate, Round
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import Graph, as_graph, check_graph
from fedlocal.slots.mixing.graph import GraphLike, apply_mixing_matrix, build_adjacency
from fedlocal.slots.mixing.on_graph import OnGraph, check_static_graph
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy

if TYPE_CHECKING:
    from scipy.sparse import csr_array


class RelayState(NamedTuple):
    """State of `RelaySum`: the last message along each directed edge of the tree.

    Attributes:
        start: The initial model, [P].
        messages: Last relayed sums of the models minus `start`, [2 (K - 1), P]. The second half
            holds the messages in the reverse direction of each edge.
    """

    start: Tensor
    messages: Tensor


@dataclass(frozen=True)
class RelaySum(OnGraph):
    """Decentralized averaging that relays sums of models along the edges of a tree.

    Client i sends a message to each neighbor j, and then averages over all K clients:

        m_(i->j) <- x_i + sum of m_(k->i) over the neighbors k other than j
        x_i <- (x_i + sum of m_(k->i) over all neighbors k) / K
    """

    def describe(self, num_clients: int) -> str:
        most = build_adjacency(self.graph, 0, num_clients).sum(1).max()
        return f"{self.graph} of {num_clients}: sums are relayed, a client talks to at most {most}"

    def init(self, x: Tensor, num_clients: int) -> RelayState:
        check_static_graph(self.graph, num_clients, "relay_sgd")
        check_graph(self.graph, num_clients, symmetric=True)
        senders, _ = _build_message_routes(self.graph, num_clients)
        if len(senders) != 2 * (num_clients - 1):
            raise ValueError(
                f"graph={self.graph} has a cycle, around which a relayed model would count again"
                " and again; use a tree: binary_tree, chain or star"
            )
        return RelayState(x, x.new_zeros(len(senders), len(x)))

    def move(
        self, state: RelayState, models: Tensor, changes: Tensor, info: Round
    ) -> tuple[Tensor, RelayState]:
        senders, inbox = _build_message_routes(self.graph, len(models))
        old_offsets = models - state.start
        offsets = old_offsets + changes
        sender_sums = (offsets + apply_mixing_matrix(inbox, state.messages))[
            senders.to(models.device)
        ]
        messages = sender_sums - state.messages.roll(len(models) - 1, 0)
        mean = (offsets + apply_mixing_matrix(inbox, messages)) / len(models)
        return mean - old_offsets, RelayState(state.start, messages)


@lru_cache(maxsize=4)
def _build_message_routes(graph: Graph, num_clients: int) -> tuple[Tensor, csr_array]:
    """List the M messages of a round, one in each direction of every edge of the graph.

    Returns:
        The sender of each message, [M], and a sparse matrix [K, M] that is 1 where client k
        receives message m.
    """
    from scipy.sparse import csr_array

    rows, columns = build_adjacency(graph, 0, num_clients).nonzero()
    edges = rows[rows < columns], columns[rows < columns]
    senders = np.concatenate(edges)
    receivers = np.concatenate(edges[::-1])
    entries = np.ones(len(senders)), (receivers, np.arange(len(senders)))
    return torch.from_numpy(senders).long(), csr_array(entries, (num_clients, len(senders)))


def relay_sgd(
    lr: float | Rate = 0.1,
    graph: GraphLike = "binary_tree",
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Build RelaySGD: decentralized SGD that relays sums of models over a tree.

    A round has one local step. A deeper tree needs a larger `lr` to make the same progress.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        graph: Communication graph, which must be a tree: `"binary_tree"`, `"chain"`, `"star"`, a
            matrix, the path of a matrix file, a networkx graph or a `Graph`. Edge weights are
            ignored.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
    """
    return Strategy(
        inner=sgd(lr, "keep", momentum, nesterov, weight_decay),
        period=period_of(1),
        mixing=RelaySum(as_graph(graph)),
    )
