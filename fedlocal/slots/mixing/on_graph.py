"""Base classes of gossip rules whose nodes keep states, compute messages or learn controls.

Under `OnGraph` the server computes a rule for all nodes at once, from the exact changes of their
local steps, and the ledger counts what the nodes would send each other. Under `OnClients` each
client keeps its model and uploads only the message for its neighbors, and the server returns a
combination of their messages.
"""

from abc import abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, NamedTuple, Self

import numpy as np
import torch
from torch import Tensor

from fedlocal.slots.capabilities import EncodesMessages
from fedlocal.slots.component import Guarantee, Round
from fedlocal.slots.mixing.base import OwnModels, RunsOnClients
from fedlocal.slots.mixing.graph import build_adjacency, describe
from fedlocal.slots.mixing.topology import Graph
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_number
from fedlocal.vectors.rng import Purpose, create_generator
from fedlocal.vectors.trees import ParamSpec, Tree, repeat, tree_map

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
    """Raise ValueError if the communication graph changes from round to round."""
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

    Randomized compression uses them, so that the numbers need not be sent. They have the dtype and
    device of `like`.
    """
    dtype = np.float64 if like.dtype == torch.float64 else np.float32
    rng = create_generator(
        round_info.seed, Purpose.NEIGHBOUR, MESSAGE_STREAM, round_info.round_index
    )
    return torch.from_numpy(rng.random(shape, dtype=dtype)).to(like)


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

    With `on_clients`, the strategy's `mixing` and `uplink` are replaced by those of `client_class`,
    which implements the same algorithm. Otherwise the strategy is returned unchanged.
    """
    if not isinstance(on_clients, bool):
        raise ValueError(f"on_clients must be true or false, got {on_clients!r}")
    if not on_clients:
        return strategy
    assert isinstance(strategy.mixing, OnGraph)
    mixing = client_class(strategy.mixing)
    return replace(strategy, mixing=mixing, uplink=mixing.build_uplink())


class PerClient(NamedTuple):
    """Marks a control variate that differs between clients, among those that the server sends.

    A gradient correction's control variates are normally the same for all clients. Of a tensor in
    this wrapper, each client receives only its own row, together with its model.

    Attributes:
        value: One client's tensor [...] in `Correction.control` and on a client. On the server it
            has one row per client, [K, ...].
    """

    value: Tensor


def has_per_client_control(control: Tree) -> bool:
    """Return whether any control variate is marked `PerClient`, as differing between clients.

    `control` is the tree of tensors that the server sends for the clients' gradient correction.
    """
    if isinstance(control, PerClient):
        return True
    return isinstance(control, tuple) and any(map(has_per_client_control, control))


def map_control_variates(
    per_client_fn: Callable[..., Tensor],
    control: Tree,
    *rest: Tree,
    shared_fn: Callable[[Tensor], Tensor] = lambda tensor: tensor,
) -> Tree:
    """Map one function over the client-specific control variates, and another over the rest.

    `control` is the tree that the server sends for the gradient correction, and `rest` has further
    trees of its structure. `per_client_fn` receives each tensor that is wrapped in `PerClient`,
    with the matching tensors of `rest`. `shared_fn` receives only the other tensors of `control`.
    """
    if isinstance(control, PerClient):
        return tree_map(per_client_fn, control, *rest)
    if not isinstance(control, tuple):
        return shared_fn(control)
    parts = [
        map_control_variates(per_client_fn, *subtrees, shared_fn=shared_fn)
        for subtrees in zip(control, *rest, strict=True)
    ]
    return type(control)(*parts) if hasattr(control, "_fields") else tuple(parts)


def expand_per_client_controls(control: Tree, server_models: Tensor, num_clients: int) -> Tree:
    """Return the control variates with each `PerClient` tensor repeated once for every client.

    `control` is the tree of one client. `server_models` has one row in total, or one per client,
    as `PerClient` tensors require.
    """
    if has_per_client_control(control) and len(server_models) != num_clients:
        raise ValueError(
            "the correction sends each client its own control variate, but all clients share one"
            " model; use a mixing on a graph, such as Cooperative"
        )
    return map_control_variates(lambda value: repeat(value, num_clients), control)
