"""Base class of gossip rules whose clients compute their own messages.

Under `OnGraph` the server computes a rule from exact updates. Here each client keeps its model and
uploads only the message for its neighbors, and the server returns a combination of their messages.
"""

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, NamedTuple, Self

from torch import Tensor

from fedlocal.slots.capabilities import RunsOnClients
from fedlocal.slots.mixing.base import OwnModels
from fedlocal.slots.mixing.graph_kinds import Graph
from fedlocal.slots.mixing.on_graph import OnGraph
from fedlocal.slots.strategy import Strategy
from fedlocal.vectors.trees import ParamSpec, Tree

if TYPE_CHECKING:
    from fedlocal.slots.mixing.topology import Links


class NodeMemory(NamedTuple):
    """The state that a client keeps between rounds when it computes its own gossip messages.

    Attributes:
        model: The client's flat parameters [P], before it applies the combination of its neighbors'
            messages that the server returns.
        state: Further state that the gossip algorithm keeps on this client; () if there is none.
    """

    model: Tensor
    state: Tree = ()


@dataclass(frozen=True)
class OnClients(OwnModels, RunsOnClients):
    """Base class of gossip algorithms whose clients compute their messages themselves.

    Each client keeps its model and uploads only the message for its neighbors. The server returns a
    combination of the neighbors' messages to each client. These replies are the rows of `anchor`,
    the tensor that the server sends at the start of a round.

    Attributes:
        rule: The server-side implementation of the same algorithm, which holds the graph and the
            hyperparameters.
    """

    rule: OnGraph

    @property
    def graph(self) -> Graph:
        """The communication graph."""
        return self.rule.graph

    def bind(self, spec: ParamSpec) -> Self:
        return replace(self, rule=self.rule.bind(spec))

    def describe(self, num_clients: int) -> str:
        return self.rule.describe(num_clients)

    def links(self, round_index: int, num_clients: int) -> Links | None:
        return self.rule.links(round_index, num_clients)

    def anchor(self, x: Tensor, num_clients: int) -> Tensor:
        return x.new_zeros(num_clients, len(x))

    def memory(self, x: Tensor) -> NodeMemory:
        return NodeMemory(x)

    def begin(self, memory: NodeMemory, incoming: Tensor) -> tuple[Tensor, Tensor]:
        return memory.model + incoming, incoming


def maybe_move_gossip_to_clients(
    strategy: Strategy, client_class: type[OnClients], on_clients: bool
) -> Strategy:
    """Return a strategy whose gossip algorithm runs on the clients or on the server, as asked.

    Args:
        strategy: A strategy in which the server computes the gossip step for all clients.
        client_class: The class that implements the same gossip algorithm on the clients.
        on_clients: True replaces the strategy's `mixing` and `uplink` with the client-side
            implementation. False returns the strategy unchanged.
    """
    if not isinstance(on_clients, bool):
        raise ValueError(f"on_clients must be true or false, got {on_clients!r}")
    if not on_clients:
        return strategy
    assert isinstance(strategy.mixing, OnGraph)
    mixing = client_class(strategy.mixing)
    return replace(strategy, mixing=mixing, uplink=mixing.build_uplink())
