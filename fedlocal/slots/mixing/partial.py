"""Average only parts of the model: the part that a round synchronizes, or the sent values."""

from dataclasses import KW_ONLY, dataclass, replace
from typing import Literal, NamedTuple

import torch
from torch import Tensor

from fedlocal.slots.component import Guarantee, Round
from fedlocal.slots.compress.base import Compressor
from fedlocal.slots.compress.masked import Mask, Masked
from fedlocal.slots.compress.stable_rate import HasInstabilities, Instability, adds_large_noise
from fedlocal.slots.mixing.base import KeepsLocalModel, WeightedMean
from fedlocal.slots.outer.base import OuterOptimiser
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_integer, check_number
from fedlocal.vectors.trees import Tree, select, tree_map, weighted_mean

MeanOver = Literal["clients", "senders"]


class PartialClientState(NamedTuple):
    """A client's state between rounds when only a part of the model is synchronized per round.

    Each field has one entry per model parameter, [P].

    Attributes:
        own: The client's model after its last step.
        held: The global model that the client last received.
        sent: 1 for the parameters that the client uploaded in its last round, and 0 elsewhere.
    """

    own: Tensor
    held: Tensor
    sent: Tensor


@dataclass(frozen=True)
class PartialMean(WeightedMean, KeepsLocalModel, HasInstabilities):
    """Aggregation that synchronizes only a subset of the model's parameters in each round.

    The server averages the selected parameters. Each client merges these averages into its local
    model, and keeps its other parameters. A client that was absent also merges the parameters that
    have changed in the meantime.

    Attributes:
        mask: Selects the parameters that are uploaded and broadcast in each round.
        kept: Weight of the client's local value in a merge; the server's value gets 1 - `kept`.
        delay: Local steps that a client takes after its upload, while the messages are in transit.
        evaluates_anchor: Whether to evaluate the global model instead of the clients' mean model.
    """

    _: KW_ONLY
    mask: Mask
    kept: float = 0.0
    delay: int = 0
    evaluates_anchor: bool = True

    def __post_init__(self) -> None:
        super().__post_init__()
        check_number("mix", self.kept)
        if not 0 <= self.kept <= 1:
            raise ValueError(f"mix must be in [0, 1], got {self.kept}; 0 takes the server's value")
        check_integer("delay", self.delay, 0, "; 0 waits for the server")

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """Also the guarantees that hold only if clients start from the global model."""
        broken = {Guarantee.PLAIN_MEAN, Guarantee.AVERAGING_SERVER, Guarantee.FRESH_PUBLIC_COPY}
        return super().breaks | broken

    def list_instabilities(self) -> list[Instability]:
        cause = "clients that keep a part of their model send the broadcast's noise back"
        remedy = "use downlink=fp8"
        return [Instability("downlink", adds_large_noise, cause, remedy)] if self.kept else []

    def memory(self, x: Tensor) -> PartialClientState:
        return PartialClientState(x, x, torch.zeros_like(x, dtype=torch.uint8))

    def begin(self, memory: PartialClientState, incoming: Tensor) -> tuple[Tensor, Tensor]:
        merged = incoming + self.kept * (memory.own - incoming)
        renewed = (memory.sent > 0) | (incoming != memory.held)
        return torch.where(renewed, merged, memory.own), incoming

    def remember(
        self, x: Tensor, held: Tensor, uplink: Compressor, noise: Tensor
    ) -> PartialClientState:
        """Return the client's state; raise ValueError unless the uplink sends this rule's mask."""
        if not isinstance(uplink, Masked) or uplink.mask != self.mask:
            raise ValueError(
                f"uplink={uplink} does not send {self.mask}, which this method averages; give the"
                " compressor to the method's function, as uplink="
            )
        return PartialClientState(x, held, self.mask.covers(noise, x.shape[0]).to(torch.uint8))

    def consensus(self, state: Tree, anchor: Tensor) -> Tensor | None:
        return anchor[0] if self.evaluates_anchor else None


@dataclass(frozen=True)
class PartialStep(OuterOptimiser):
    """A server optimizer wrapper that updates only the parameters synchronized in this round.

    All other parameters keep their values and their optimizer state, such as momentum.

    Attributes:
        mask: Selects the parameters that are synchronized in each round.
        outer: The wrapped server optimizer.
    """

    mask: Mask
    outer: OuterOptimiser

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Nothing: the pseudo-gradient is that of `PartialMean`."""
        return frozenset()

    def init(self, anchor: Tensor) -> Tree:
        """Raise ValueError for optimizer state that is not per coordinate, such as a step count."""
        state = self.outer.init(anchor)

        def check(part: Tensor) -> None:
            if part.shape != anchor.shape:
                raise ValueError(
                    f"{self.outer} keeps state for the whole model, and {self.mask} updates only a"
                    " part of the model in each round; take SGD with momentum on the server"
                )

        tree_map(check, state)
        return state

    def step(self, pseudo_grad: Tensor, state: Tree, info: Round) -> tuple[Tensor, Tree]:
        size = pseudo_grad.shape[1]
        key = torch.from_numpy(self.mask.key(info.seed, info.round_index, size))
        covered = self.mask.covers(key.to(pseudo_grad.device), size)
        move, next_state = self.outer.step(pseudo_grad, state, info)
        return select(covered, (move, next_state), (torch.zeros_like(move), state))


def restrict_to_mask(strategy: Strategy, mixing: PartialMean) -> Strategy:
    """Return a copy of the strategy that synchronizes only some parameters in each round.

    `mixing` becomes the aggregation rule, and `mixing.mask` selects the parameters. The uplink, the
    downlink and the server optimizer are wrapped so that they handle only these parameters.
    """
    return replace(
        strategy,
        uplink=Masked(mixing.mask, strategy.uplink),
        downlink=Masked(mixing.mask, strategy.downlink),
        mixing=mixing,
        outer=PartialStep(mixing.mask, strategy.outer),
    )


@dataclass(frozen=True)
class MeanOverSenders(WeightedMean):
    """Aggregation of sparse updates that averages each coordinate over the clients that sent it.

    A client counts as having sent a coordinate if its update is nonzero there.
    """

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """Also `PLAIN_MEAN` and `AVERAGING_SERVER`."""
        return super().breaks | {Guarantee.PLAIN_MEAN, Guarantee.AVERAGING_SERVER}

    def mix(
        self, state: Tree, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, Tree]:
        return average_over_senders(received, info.weights).unsqueeze(0), state


def average_over_senders(rows: Tensor, weights: Tensor) -> Tensor:
    """Average sparse client updates, counting in each coordinate only the nonzero values.

    `rows` [S, P] are the updates of S clients, and `weights` [S] their aggregation weights. The
    result [P] is 0 in the coordinates for which no client sent a nonzero value.

    >>> average_over_senders(torch.tensor([[1.0, 4.0, 0.0], [3.0, 0.0, 0.0]]), torch.ones(2) / 2)
    tensor([2., 4., 0.])
    """
    shares = weighted_mean((rows != 0).to(rows.dtype), weights)
    return weighted_mean(rows, weights) / torch.where(shares > 0, shares, 1.0)


def check_mean_over(mean_over: str) -> None:
    """Raise ValueError unless the option `mean_over` is "clients" or "senders".

    The option chooses whether a coordinate of sparse updates is averaged over all clients of the
    round, or only over those that sent a nonzero value for it.
    """
    if mean_over not in ("clients", "senders"):
        raise ValueError(f"mean_over must be clients or senders, got {mean_over!r}")
