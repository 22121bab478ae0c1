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
    """The state that a gossip client keeps between rounds.

    Attributes:
        model: The client's model before the server's reply, [P].
        state: The client's part of the gossip rule's state.
    """

    model: Tensor
    state: Tree = ()


@dataclass(frozen=True)
class OnClients(OwnModels, RunsOnClients):
    """Base class of gossip rules whose clients compute their messages themselves.

    Each row of `anchor` is the server's reply to one client.

    Attributes:
        rule: The form that runs on the server, which holds the settings.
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

    def links(self, round_index: int, num_clients: int) -> "Links | None":
        return self.rule.links(round_index, num_clients)

    def anchor(self, x: Tensor, num_clients: int) -> Tensor:
        return x.new_zeros(num_clients, len(x))

    def memory(self, x: Tensor) -> NodeMemory:
        return NodeMemory(x)

    def begin(self, memory: NodeMemory, incoming: Tensor) -> tuple[Tensor, Tensor]:
        return memory.model + incoming, incoming


def place_gossip_rule(
    strategy: Strategy, client_form: type[OnClients], on_clients: bool
) -> Strategy:
    """Return the strategy, with its gossip rule moved to the clients if `on_clients` is true.

    `client_form` is the class that implements the strategy's rule on the clients.
    """
    if not isinstance(on_clients, bool):
        raise ValueError(f"on_clients must be true or false, got {on_clients!r}")
    if not on_clients:
        return strategy
    assert isinstance(strategy.mixing, OnGraph)
    mixing = client_form(strategy.mixing)
    return replace(strategy, mixing=mixing, uplink=mixing.build_uplink())
