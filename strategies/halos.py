"""HALoS: hierarchical asynchronous DiLoCo, with regional servers under a global server.

A regional server applies each client update when it arrives. After `global_every` updates, the
regional server sends the change of its model since its last merge to the global server, and
continues without waiting. The global server applies that change on arrival and replies with the
global model, which the regional server merges into the regional model. Both kinds of server use
Delayed Nesterov momentum. The global model is evaluated.

    Kim, Li, Gandham, Baldonado, Gangidi, Balaji, Wang, Akella. HALoS: Hierarchical Asynchronous
    Local SGD over Slow Networks for Geo-Distributed Large Language Model Training. 2025.
    https://arxiv.org/abs/2506.04531

Name in the authors' script -> name here: K -> global_every, ALPHA -> merge, LLR -> region_lr,
LBETA -> region_momentum, LMUD -> region_buffer, GLR -> outer_lr, GBETA -> outer_momentum, GMUD ->
outer_buffer.

As in the authors' script, a server's learning rate multiplies a single update. Updates that a
regional server applies between sending its message and receiving the reply are not included in any
message, also as in that script.

Differences from the authors' code:

- A client keeps its data.
- A schedule of `lr` counts each client's own steps.
- A client's speed is its mean speed under the simulated clock.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor

from fedlocal.slots import Period, Rate, Round, Timing
from fedlocal.slots.inner.adamw import DecayedParameters
from fedlocal.slots.inner.sgd import check_momentum, reject_unsupported_options
from fedlocal.slots.mixing.regions import AsynchronousRegions
from fedlocal.slots.outer import OuterSGD
from fedlocal.slots.period import BySpeed
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_integer, check_number

from .async_diloco import DelayedNesterov, DelayedNesterovState
from .diloco import diloco


class RegionServer(NamedTuple):
    """State of a HALoS regional server, which sits between some clients and the global server.

    The regional server periodically sends its negated model change (pseudo-gradient) to the global
    server, and merges the global model of the reply into its own model. The current regional model
    is stored elsewhere.

    Attributes:
        momentum: State of the regional optimizer.
        merged: Regional model after the last merge, [P].
        message: Vector in transit, [P]: the region's pseudo-gradient, then the global model in
            reply.
        updates: Number of client updates since the last merge, [].
        sent: Number of messages sent so far, [].
    """

    momentum: DelayedNesterovState
    merged: Tensor
    message: Tensor
    updates: Tensor
    sent: Tensor


class HierarchyState(NamedTuple):
    """State of the regional servers and the global server in `MergedOnArrival`.

    Attributes:
        regions: Region of each client, [K].
        servers: State of each regional server.
        model: Global model, [P].
        momentum: State of the global optimizer.
    """

    regions: Tensor
    servers: tuple[RegionServer, ...]
    model: Tensor
    momentum: DelayedNesterovState

    def having(self, region: int, **fields: Any) -> HierarchyState:
        """Return a copy in which the given `RegionServer` fields of one region are replaced."""
        servers = [*self.servers]
        servers[region] = servers[region]._replace(**fields)
        return self._replace(servers=tuple(servers))


@dataclass(frozen=True, kw_only=True)
class MergedOnArrival(AsynchronousRegions):
    """Asynchronous hierarchical aggregation by regional servers and a global server.

    Attributes:
        every: Number of client updates after which a regional server sends its change.
        merge: Weight of the global model when it is merged into a regional model.
        inside: Optimizer of the regional servers.
        across: Optimizer of the global server.
    """

    every: int
    merge: float
    inside: DelayedNesterov
    across: DelayedNesterov

    def __post_init__(self) -> None:
        """Raise ValueError for a value outside its range."""
        super().__post_init__()
        check_integer(
            "global_every", self.every, 1, "; it counts the updates of a region's clients"
        )
        check_number("merge", self.merge)
        if not 0 <= self.merge <= 1:
            raise ValueError(f"merge must be in [0, 1], got {self.merge}; 1 takes the global model")

    def init(self, x: Tensor, num_clients: int) -> HierarchyState:
        regions = torch.as_tensor(self.of_clients(num_clients), device=x.device)
        zero = regions.new_zeros(())
        server = RegionServer(self.inside.init(x), x, torch.zeros_like(x), zero, zero)
        return HierarchyState(regions, (server,) * len(regions.unique()), x, self.across.init(x))

    def sent(self, state: HierarchyState) -> Tensor:
        return torch.stack([server.sent for server in state.servers])

    def consensus(self, state: HierarchyState, anchor: Tensor) -> Tensor:
        return state.model

    def exchanged_rows(self, state: HierarchyState, client: int, info: Round) -> Tensor:
        return (state.regions == state.regions[client]).nonzero()[:, 0]

    def mix(
        self, state: HierarchyState, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, HierarchyState]:
        region = int(state.regions[clients[0]])
        server = state.servers[region]
        move, momentum = self.inside.move(-received[0], server.momentum)
        state = state.having(region, momentum=momentum, updates=server.updates + 1)
        if server.updates + 1 == self.every:
            message = server.merged - (anchor[0] + move)
            state = state.having(region, message=message, sent=server.sent + 1)
        return move.expand_as(anchor), state

    def at_global_server(self, state: HierarchyState, region: int) -> HierarchyState:
        move, momentum = self.across.move(state.servers[region].message, state.momentum)
        model = state.model + move
        return state.having(region, message=model)._replace(model=model, momentum=momentum)

    def at_region(
        self, state: HierarchyState, region: int, model: Tensor
    ) -> tuple[Tensor, HierarchyState]:
        server = state.servers[region]
        merged = torch.lerp(model, server.message, self.merge)
        return merged, state.having(region, merged=merged, updates=torch.zeros_like(server.updates))


def _build_server_optimizer(
    argument_prefix: str, lr: float, momentum: float, buffer_size: int
) -> DelayedNesterov:
    """Check the hyperparameters of a server, and build its Delayed Nesterov optimizer.

    Args:
        argument_prefix: "region" or "outer", the prefix of the arguments' names in error messages.
        lr: Learning rate, which multiplies a single update.
        momentum: Nesterov momentum, in [0, 1).
        buffer_size: Number of arriving updates between two updates of the momentum buffer.
    """
    check_number(f"{argument_prefix}_lr", lr, above=0)
    check_momentum(f"{argument_prefix}_momentum", momentum)
    check_integer(f"{argument_prefix}_buffer", buffer_size, 1, "; 1 is plain Nesterov momentum")
    return DelayedNesterov(lr * buffer_size, momentum, buffer_size)


def halos(
    lr: float | Rate = 1e-3,
    period: int | Period = 8,
    regions: int | Sequence[int] = 2,
    global_every: int = 32,
    merge: float = 0.25,
    region_lr: float = 0.2,
    region_momentum: float = 0.9,
    region_buffer: int = 16,
    outer_lr: float = 0.15,
    outer_momentum: float = 0.5,
    outer_buffer: int = 2,
    by_speed: bool = True,
    weight_decay: float = 0.1,
    betas: tuple[float, float] = (0.9, 0.95),
    momentum: float = 0.0,
    nesterov: bool = False,
    decayed: DecayedParameters = "matrices",
) -> Strategy:
    """Build HALoS: asynchronous DiLoCo within regions, and between regions and a global server.

    One round of the run is as many client updates as there are clients. The defaults, except for
    `regions`, are the authors' settings for four regions of four clients.

    Args:
        lr: Learning rate of the clients' AdamW, or a schedule of it.
        period: Number of local steps per client update, or a schedule of them.
        regions: Number of regions, each a block of consecutive clients, or a list with the region
            of each client.
        global_every: Number of client updates that a regional server applies between a merge and
            its next message to the global server.
        merge: Weight of the global model when a regional server merges it into the regional model,
            in [0, 1]. 1 replaces the regional model.
        region_lr: Learning rate of the regional servers, which multiplies each client update.
        region_momentum: Delayed Nesterov momentum of the regional servers.
        region_buffer: Number of client updates between two updates of a regional server's momentum
            buffer. 1 gives plain Nesterov momentum.
        outer_lr: Learning rate of the global server, which multiplies each regional update.
        outer_momentum: Delayed Nesterov momentum of the global server.
        outer_buffer: Number of regional updates between two updates of the global server's momentum
            buffer. 1 gives plain Nesterov momentum.
        by_speed: Whether each client's number of local steps is proportional to its speed. The
            fastest client then takes `period` steps.
        weight_decay: Decoupled weight decay of the clients' AdamW.
        betas: Decay rates of AdamW's first and second moments, each in [0, 1).
        momentum: Must be 0. The clients' momentum is the first of `betas`; the servers have
            `region_momentum` and `outer_momentum`.
        nesterov: Must be False: the clients use AdamW.
        decayed: Parameters that weight decay applies to: `"all"`, or `"matrices"`, which excludes
            biases and normalization gains.
    """
    reason = (
        "AdamW's momentum is the first of betas, the servers' are region_momentum and"
        " outer_momentum"
    )
    reject_unsupported_options("halos", reason, momentum=momentum, nesterov=nesterov)
    base = diloco(lr, period, weight_decay=weight_decay, betas=betas, decayed=decayed)
    mixing = MergedOnArrival(
        cast(Any, regions),
        every=global_every,
        merge=merge,
        inside=_build_server_optimizer("region", region_lr, region_momentum, region_buffer),
        across=_build_server_optimizer("outer", outer_lr, outer_momentum, outer_buffer),
    )
    steps = BySpeed(base.period) if by_speed else base.period
    return replace(base, period=steps, mixing=mixing, outer=OuterSGD(), timing=Timing.ASYNCHRONOUS)
