"""Aggregation rules that step along a mean direction: of gradients, or of shifted messages."""

from dataclasses import dataclass, field, replace
from typing import ClassVar, Self

import torch
from torch import Tensor

from fedlocal.slots.capabilities import ReadsSums, WeighsExamples
from fedlocal.slots.component import Guarantee, Round, Switches
from fedlocal.slots.compress.base import Compressor
from fedlocal.slots.compress.shifted import Shifted, ShiftedBroadcast
from fedlocal.slots.inner.base import InnerOptimiser
from fedlocal.slots.mixing.base import Mixing, Weighted, Weights
from fedlocal.utils.checks import check_number
from fedlocal.vectors.lengths import l2_norm
from fedlocal.vectors.trees import ParamSpec, Tree, weighted_mean


@dataclass(frozen=True)
class GradientStep(Weighted, ReadsSums):
    """Data-parallel aggregation: the server takes one optimizer step on the clients' mean gradient.

    Clients upload gradients instead of model updates. With `weights="uniform"`, their mean is the
    gradient of all their mini-batches together. With "examples", a client counts with its number of
    training examples, whatever its batch size. Any gradient clipping applies to the mean, and not
    to each client.

    Attributes:
        optimiser: The optimizer. The server keeps its state, and it uses the learning rate of the
            round's local step.
    """

    optimiser: InnerOptimiser
    switches: ClassVar[Switches] = Switches(takes_gradients=True)

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """Also `EQUAL_WEIGHTS`, since clients are weighted by their numbers of targets."""
        return super().breaks | {Guarantee.EQUAL_WEIGHTS}

    def bind(self, spec: ParamSpec) -> Self:
        return replace(self, optimiser=self.optimiser.bind(spec))

    def init(self, x: Tensor, num_clients: int) -> Tree:
        return self.optimiser.init(x)

    def sum_weights(self, state: Tree, clients: Tensor, info: Round) -> tuple[Tensor, ...]:
        if self.weights == "uniform":
            return (info.weights,)
        # The round has multiplied each weight by the number of targets in the client's batch.
        shares = info.weights / info.batch_sizes
        return (shares / shares.sum(),)

    def mix(
        self, state: Tree, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, Tree]:
        (weights,) = self.sum_weights(state, clients, info)
        gradient = -weighted_mean(received, weights)
        if info.clip_norm is not None:
            # Turn an overflowing norm into NaN; infinity would clip the gradient to zero.
            norm = l2_norm(gradient).nan_to_num(torch.nan, posinf=torch.nan)
            gradient = gradient * (info.clip_norm / norm).clamp(max=1.0)
        x, state = self.optimiser.step(anchor[0], gradient, state, info.lr)
        return x - anchor, state


@dataclass(frozen=True)
class PooledGradientStep(GradientStep, ReadsSums):
    """Aggregation by one server optimizer step on a gradient estimate for all clients' pooled data.

    A client's gradient is weighted by its number of training examples, whatever its batch size.
    """

    weights: Weights | None = field(default="examples", kw_only=True)


@dataclass(frozen=True)
class ShiftedMean(Weighted, WeighsExamples, ReadsSums):
    """Aggregation for clients that upload compressed differences, as in DIANA and EF21.

    Each client keeps a running estimate of its update direction, called its shift, and sends only
    the difference from that estimate. The server moves the global model along the mean shift plus
    the mean of the received differences.

    The server's state is h, the weighted mean of all clients' shifts, [P].

    Attributes:
        uplink: The strategy's uplink compressor.
        lr: Server learning rate, which scales the step.
    """

    uplink: Shifted
    lr: float = 1.0

    def __post_init__(self) -> None:
        super().__post_init__()
        check_number("server_lr", self.lr, "; 1.0 takes the mean", above=0)

    @property
    def breaks(self) -> frozenset[Guarantee]:
        """Also `FRESH_PUBLIC_COPY`: a message is not a change of the received model."""
        return super().breaks | {Guarantee.FRESH_PUBLIC_COPY}

    def bind(self, spec: ParamSpec) -> Self:
        return replace(self, uplink=self.uplink.bind(spec))

    def init(self, x: Tensor, num_clients: int) -> Tensor:
        return torch.zeros_like(x)

    def sum_weights(self, state: Tree, clients: Tensor, info: Round) -> tuple[Tensor, ...]:
        if self.weights == "uniform":
            return info.weights, torch.ones_like(info.weights)
        return (info.weights,)

    def mix(
        self, state: Tree, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, Tree]:
        mean = weighted_mean(received, info.weights)
        direction = state + mean
        if self.weights == "uniform":
            # The mean shift stays the plain mean, also under a sampling that reweights clients.
            mean = received.mean(0)
        shift_change = self.uplink.rate_of(len(state)) * info.fraction * mean
        update = self.lr * info.lr * info.steps.mean() * direction
        return update.unsqueeze(0), state + shift_change


def check_shifted_compression(uplink: Compressor, downlink: Compressor, mixing: Mixing) -> None:
    """Raise ValueError if the compressors and the aggregation disagree on shifted compression.

    Shifted compression sends the difference from a running estimate, the shift, which sender and
    receiver must update identically. A `Shifted` uplink and a `ShiftedMean` built on that uplink
    must therefore be used together. A shifted downlink must be a `ShiftedBroadcast`, and also needs
    `ShiftedMean`.
    """
    if isinstance(uplink, ShiftedBroadcast) or (
        isinstance(downlink, Shifted) and not isinstance(downlink, ShiftedBroadcast)
    ):
        raise ValueError(
            f"uplink={uplink} and downlink={downlink}: Shifted is for the uplink, ShiftedBroadcast"
            " for the downlink; take the other class"
        )
    if isinstance(downlink, Shifted) and not isinstance(mixing, ShiftedMean):
        raise ValueError(
            f"downlink={downlink} works only with ShiftedMean, got mixing={mixing}; take"
            " strategy=ef21_bc, or error feedback"
        )
    paired = isinstance(mixing, ShiftedMean) and mixing.uplink == uplink
    if not paired and (isinstance(uplink, Shifted) or isinstance(mixing, ShiftedMean)):
        raise ValueError(
            f"uplink={uplink} and mixing={mixing} would keep different shifts; give the compressor"
            " to the method's function, or write mixing=ShiftedMean(uplink)"
        )
