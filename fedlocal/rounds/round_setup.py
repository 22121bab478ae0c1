"""The constants of a run that the exchange of uploads and the server's step read.

Store the server state once per region when one row per client would be too large.

The global models (`anchor`), the outer optimizer's state and the last broadcast have a row for each
client, but the clients of a region have equal rows. The loop over the rounds stores them as
`SharedRows` while only fedlocal's own code reads them. Programs always see whole stacks, with the
same bits.
"""

from collections.abc import Callable, Sized
from functools import cached_property, partial
from typing import Any, Protocol, cast

import torch
from torch import Tensor

from fedlocal.rounds.client.component_watch import MutationMonitor
from fedlocal.rounds.messages.formats import MessageFormats
from fedlocal.rounds.run_state import RoundPlan, RunState, ServerState, init_server
from fedlocal.slots import Strategy
from fedlocal.slots.compress.base import Identity
from fedlocal.slots.mixing.regions import InRegions, MixesRegions
from fedlocal.slots.outer import OuterSGD
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.vectors.rows import SharedRows
from fedlocal.vectors.running_sums import is_too_large_to_stack
from fedlocal.vectors.trees import Tree, expand, take, tree_map


class RoundSetup(Protocol):
    """The part of `Simulation` that needs neither data nor a loss; see there for the members.

    A user's own training loop provides it too, and so shares the code of a round.
    """

    @property
    def strategy(self) -> Strategy: ...
    @cached_property
    def watch(self) -> MutationMonitor: ...
    @cached_property
    def messages(self) -> MessageFormats: ...
    @property
    def start(self) -> Tensor: ...
    @property
    def seed(self) -> int: ...
    @property
    def clients(self) -> Sized: ...
    @property
    def population(self) -> object: ...
    @property
    def participation(self) -> float: ...
    @property
    def personal_steps(self) -> int: ...
    @property
    def extensions(self) -> tuple[Any, ...]: ...
    @cached_property
    def weight_counts(self) -> FloatArray: ...
    @cached_property
    def widths(self) -> IntArray: ...
    def once[Value](self, function: Callable[[Any], Value]) -> Value: ...
    def compute_learning_rates(self, plan: RoundPlan) -> FloatArray: ...
    def compute_start_models(
        self, received: Tensor, members: IntArray, round_index: int
    ) -> Tensor: ...


def can_deduplicate_region_models(
    strategy: Strategy, num_clients: int, num_parameters: int
) -> bool:
    """Return whether the server may store one model per region instead of one per client.

    This needs a hierarchical strategy under which a region's clients always have the same model. It
    is done only if `num_clients` models with `num_parameters` parameters each are too large to
    stack.
    """
    is_plain = type(strategy.outer) is OuterSGD and type(strategy.downlink) is Identity
    mixes_regions = MixesRegions in type(strategy.mixing).__bases__
    return is_plain and mixes_regions and is_too_large_to_stack(num_clients, num_parameters)


def init_compact_server(
    strategy: Strategy, x: Tensor, num_clients: int, buffers: Tree
) -> ServerState:
    """Return the initial server state, without a model copy per client in large hierarchical runs.

    In such runs, the per-client models and server optimizer states are views of a single row. `x`
    [P] is the initial model, and `buffers` are its buffers that the server averages, or ().
    """
    if not can_deduplicate_region_models(strategy, num_clients, len(x)):
        return init_server(strategy, x, num_clients, buffers)
    anchor, outer = expand((x, take(strategy.outer.init(x[None]), 0)), num_clients)
    return ServerState(
        anchor=anchor,
        inner=strategy.inner.control(x),
        correction=strategy.correction.control(x),
        mixing=strategy.mixing.init(x, num_clients),
        outer=outer,
        downlink=(),
        buffers=buffers,
    )


def deduplicate_region_tensors(strategy: Strategy, state: RunState) -> RunState:
    """Return the state with the server's per-client tensors deduplicated to one row per region.

    In hierarchical training, a region's clients have the same global model, server optimizer state
    and broadcast. Storing these as `SharedRows` saves memory.
    """
    anchor = state.server.anchor
    if isinstance(anchor, SharedRows):
        return state
    regions = cast(InRegions, strategy.mixing).of_clients(len(anchor))
    index = torch.as_tensor(regions, device=anchor.device)
    first_clients = (index == index.unique()[:, None]).int().argmax(1)
    anchor, outer, broadcast = take((anchor, state.server.outer, state.broadcast), first_clients)
    server = state.server._replace(anchor=anchor, outer=outer)
    server, broadcast = index_region_tensors_by_client(server, broadcast, index)
    return state._replace(server=server, broadcast=broadcast)


def index_region_tensors_by_client(
    server: ServerState, broadcast: Tree, client_regions: Tensor
) -> tuple[ServerState, Tree]:
    """Make tensors with one row per region indexable by client id, without copying them.

    The global models, the server optimizer's state and the broadcast message of a hierarchical run
    become `SharedRows`. `client_regions` is the region of each client, [K].

    Returns:
        The server state and the broadcast message, with these tensors wrapped.
    """
    rows = server.anchor, server.outer, broadcast
    anchor, outer, broadcast = tree_map(partial(SharedRows, index=client_regions), rows)
    return server._replace(anchor=anchor, outer=outer), broadcast
