"""Data-parallel training: the server steps along the mean of the clients' gradients."""

from dataclasses import dataclass, replace
from typing import ClassVar, Self

import torch
from torch import Tensor

from fedlocal.slots.capabilities import ReadsSums
from fedlocal.slots.guarantees import Guarantee, Round, Switches
from fedlocal.slots.inner.base import InnerOptimiser
from fedlocal.slots.mixing.base import Mixing
from fedlocal.vectors.lengths import l2_norm
from fedlocal.vectors.trees import ParamSpec, Tree, weighted_mean


@dataclass(frozen=True)
class GradientStep(Mixing, ReadsSums):
    """Data-parallel aggregation: the server takes one optimizer step on the clients' mean gradient.

    Clients upload gradients instead of model updates. Their weighted mean is the gradient of all
    their mini-batches together. Any gradient clipping applies to this mean, and not to each client.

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

    def mix(
        self, state: Tree, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, Tree]:
        gradient = -weighted_mean(received, info.weights)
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

    def weigh(self, counts: Tensor, steps: Tensor) -> Tensor:
        return counts / counts.sum()

    def sum_weights(self, state: Tree, clients: Tensor, info: Round) -> tuple[Tensor, ...]:
        # The round has multiplied each weight by the number of targets in the client's batch.
        shares = info.weights / info.batch_sizes
        return (shares / shares.sum(),)

    def mix(
        self, state: Tree, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, Tree]:
        (weights,) = self.sum_weights(state, clients, info)
        return super().mix(state, anchor, received, clients, info._replace(weights=weights))
