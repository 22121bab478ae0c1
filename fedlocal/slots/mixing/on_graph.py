"""Base classes of gossip rules in which each node of a graph keeps a state.

The server half computes the rule for all nodes at once, from the exact changes of their local
steps. The ledger counts what the nodes would send each other.
"""

from abc import abstractmethod
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from fedlocal.slots.capabilities import EncodesMessages
from fedlocal.slots.guarantees import Guarantee, Round
from fedlocal.slots.mixing.base import OwnModels
from fedlocal.slots.mixing.graph import build_adjacency, describe
from fedlocal.slots.mixing.graph_kinds import Graph
from fedlocal.utils.checks import check_number
from fedlocal.vectors.rng import Purpose, create_generator
from fedlocal.vectors.trees import Tree

if TYPE_CHECKING:
    from fedlocal.slots.mixing.topology import Links

# Id of the random stream for messages; `RandomPairs` uses stream 0.
MESSAGE_STREAM = 1


@dataclass(frozen=True)
class OnGraph(OwnModels):
    """Base class of gossip algorithms that the server simulates for all nodes of a graph at once.

    The server holds every node's model, as one row of the tensor `anchor`, and receives the exact
    result of the node's local steps. A message between neighbors counts as one vector.

    Attributes:
        graph: The communication graph, with one node per client.
    """

    graph: Graph

    @property
    def requires(self) -> frozenset[Guarantee]:
        """A lossless uplink as well: neighbors do not hold the previous model."""
        return super().requires | {Guarantee.LOSSLESS_UPLINK}

    def describe(self, num_clients: int) -> str:
        return describe(self.graph, num_clients)

    def links(self, round_index: int, num_clients: int) -> Links | None:
        return build_adjacency(self.graph, round_index, num_clients)

    def anchor(self, x: Tensor, num_clients: int) -> Tensor:
        return x.repeat(num_clients, 1)

    def mix(
        self, state: Tree, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, Tree]:
        changes = torch.zeros_like(anchor).index_copy(0, clients, received)
        return self.move(state, anchor, changes, info)

    @abstractmethod
    def move(
        self, state: Tree, models: Tensor, changes: Tensor, info: Round
    ) -> tuple[Tensor, Tree]:
        """Return the change of the nodes' models and the next state.

        Args:
            state: State of all nodes.
            models: Models before the local steps, [K, P].
            changes: Change of each model in the local steps, [K, P].
            info: Information about the round.
        """


@dataclass(frozen=True)
class EncodedOnGraph(OnGraph, EncodesMessages):
    """Base class of server-simulated gossip algorithms that compress their own messages.

    The strategy's uplink compressor does not encode the messages between neighbors. A subclass
    declares their wire format in `layout`, from which the sent bytes are counted.
    """


def check_static_graph(graph: Graph, num_clients: int, strategy_name: str) -> None:
    """Raise ValueError if the communication graph changes from round to round.

    `strategy_name` is the name of the algorithm that needs a static graph, for the error message.
    """
    if graph.rounds(num_clients) > 1:
        raise ValueError(
            f"graph={graph} changes from round to round, and {strategy_name} builds on the"
            " messages of the round before; use a constant graph"
        )


def infer_gradient_from_update(update: Tensor, lr: Tensor) -> Tensor:
    """Return -`update` / `lr`, the gradient for which an SGD step moves the model by `update`.

    `lr` is the learning rate, a scalar tensor. If it is 0, the result is all zeros.
    """
    return torch.where(lr > 0, -update / lr, 0.0)


def check_gossip_step(step_size: float) -> None:
    """Raise ValueError unless the step size of gossip averaging is in (0, 1]."""
    check_number("gossip_step", step_size)
    if not 0 < step_size <= 1:
        raise ValueError(
            f"gossip_step must be in (0, 1], got {step_size}; fewer bits need a smaller step"
        )


def draw_shared_uniforms(shape: tuple[int, ...], round_info: Round, like: Tensor) -> Tensor:
    """Draw uniform random numbers in [0, 1) that all gossip nodes can reproduce in this round.

    Randomized compression uses them, so that the numbers need not be sent.

    Args:
        shape: Shape of the result.
        round_info: The current round, whose seed and index determine the numbers.
        like: A tensor with the dtype and device of the result.
    """
    dtype = np.float64 if like.dtype == torch.float64 else np.float32
    rng = create_generator(
        round_info.seed, Purpose.NEIGHBOUR, MESSAGE_STREAM, round_info.round_index
    )
    return torch.from_numpy(rng.random(shape, dtype=dtype)).to(like)
