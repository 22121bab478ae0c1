"""MARINA: clients send compressed gradient differences, and occasionally their full gradients.

The server keeps a gradient estimate g and steps the model along g. In each round, one coin flip
shared by all clients decides how g is updated:

- With probability p, g becomes the mean of the clients' full-batch gradients.
- Otherwise, g increases by the mean of C(gradient at the current model - gradient at the previous
  model), where C is the compressor and both gradients use the same mini-batch.

With mini-batches this is the paper's VR-MARINA.

    Gorbunov, Burlachenko, Li, Richtarik. MARINA: Faster Non-Convex Distributed Learning with
    Compression. 2021. https://arxiv.org/abs/2102.07845

Paper symbol -> name here: gamma -> lr, p -> probability, Q -> uplink, c_k -> the correction's
control, -g -> the state of the aggregation (`mixing`).

The first round uses full gradients. The paper has no momentum, so setting `momentum` raises an
error. Weight decay is part of the gradient.

Differences from the paper:

- In a full-gradient round, a client sends its gradient minus the sum of its earlier messages. This
  message has the same size and gives the same g.
- The simulation computes both kinds of gradient in every round, and the simulated clock counts one
  local step.
"""

from dataclasses import dataclass, replace
from typing import ClassVar, NamedTuple, Self

import torch
from torch import Tensor

from fedlocal.slots import Compressor, Correction, Field, Guarantee, Rate, ReadsSums, Round, View
from fedlocal.slots.compress import QSGD, OptionalField
from fedlocal.slots.compress.shifted import (
    ShiftState,
    Steered,
    UplinkControl,
    check_optional_fraction,
    unwrap_and_require_unbiased,
)
from fedlocal.slots.inner import sgd
from fedlocal.slots.inner.sgd import reject_unsupported_options
from fedlocal.slots.mixing import Weights
from fedlocal.slots.mixing.server_steps import ShiftedMean
from fedlocal.slots.period import ConstantPeriod
from fedlocal.slots.strategy import Strategy
from fedlocal.vectors.rng import Purpose, create_generator
from fedlocal.vectors.trees import ParamSpec, Tree, select, tree_map


@dataclass(frozen=True)
class FullOrCompressed(Steered):
    """MARINA's upload compressor, which sends a full gradient or a compressed gradient difference.

    A coin flip that the server broadcasts selects the kind of round. In a full-gradient round, the
    client sends its gradient minus the sum of its earlier messages, uncompressed. In other rounds,
    it sends the change of its gradient since the previous model through the wrapped compressor.
    """

    # Another correction would act on differences of gradients.
    chains: ClassVar[bool] = False

    def encode(self, v: Tensor, state: ShiftState, noise: Tensor) -> tuple[Tree, ShiftState]:
        is_full = (v.new_zeros(()) + self.order) > 0
        dense = torch.where(is_full, state.per_step(v) - state.shift, 0.0)
        change = state._replace(shift=()).per_step(v)
        body, inner = self.compressor.encode(change, state.inner, noise)
        body = select(is_full, tree_map(torch.zeros_like, body), body)
        flag = is_full.long().unsqueeze(0)
        message = OptionalField(flag, dense), OptionalField(1 - flag, body)
        shift = state.shift + self.decode(message, noise, len(v))
        return message, ShiftState(shift, state.step_sum, inner)

    def decode(self, message: Tree, noise: Tensor, size: int) -> Tensor:
        dense, compressed = message
        return torch.where(dense.flag > 0, dense.body, super().decode(compressed.body, noise, size))

    def layout(self, size: int) -> Tree:
        flag = Field(1, bits=1)
        return OptionalField(flag, Field(size)), OptionalField(flag, super().layout(size))


class MarinaState(NamedTuple):
    """Per-client state of `GradientChange`: the previous model and the full gradient.

    Attributes:
        previous: Model of the previous round, [P].
        full: Gradient over all examples, [P]; () between rounds.
    """

    previous: Tensor
    full: Tree = ()


@dataclass(frozen=True)
class GradientChange(Correction, ReadsSums):
    """MARINA's gradient correction, which selects a full gradient or a gradient difference.

    If the round's shared coin flip is 1, the step follows the full-batch gradient. Otherwise it
    follows the mini-batch gradient at the current model minus that at the previous model.

    Attributes:
        probability: Probability that the coin flip is 1. `bind` replaces None with 1 / (1 + omega),
            where omega is the compressor's variance.
        compressor: Compressor of the gradient differences, used here only for omega.
    """

    probability: float | None
    compressor: Compressor
    reads_all_data: ClassVar[bool] = True

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Require that every client has the previous model and that a step reveals its gradient."""
        linear = {Guarantee.LINEAR_STEPS, Guarantee.FRESH_BUFFERS}
        return frozenset({Guarantee.BARRIER, Guarantee.FULL_PARTICIPATION} | linear)

    def bind(self, spec: ParamSpec) -> Self:
        omega = self.compressor.bind(spec).variance(spec.size)
        return replace(self, probability=self.probability or 1 / (1 + omega))

    def init(self, x: Tensor) -> MarinaState:
        return MarinaState(x)

    def control(self, x: Tensor) -> UplinkControl:
        return UplinkControl(x.new_ones(()))

    def begin(
        self, state: MarinaState, start: Tensor, control: Tree, full_gradient: Tree
    ) -> MarinaState:
        return MarinaState(state.previous, full_gradient)

    def correct(self, grad: Tensor, x: Tensor, state: MarinaState, view: View) -> Tensor:
        # The optimizer adds the weight decay at x.
        previous_grad = view.gradient(state.previous) + view.weight_decay * state.previous
        return torch.where(view.control.value > 0, state.full, grad - previous_grad)

    def end(
        self,
        state: MarinaState,
        start: Tensor,
        public_copy: Tensor,
        step_sum: Tensor,
        control: Tree,
    ) -> tuple[MarinaState, Tree]:
        # A step at learning rate 0 gives the server no gradient.
        return MarinaState(torch.where(step_sum > 0, start, state.previous)), ()

    def combine(
        self, control: UplinkControl, reports: Tree, received: Tensor, info: Round
    ) -> UplinkControl:
        assert self.probability is not None
        coin = create_generator(info.seed, Purpose.COIN, 0, info.round_index + 1).random()
        drawn = torch.full_like(control.value, coin < self.probability)
        return UplinkControl(torch.where(info.lr > 0, drawn, control.value))


def marina(
    lr: float | Rate = 0.1,
    uplink: Compressor = QSGD(16),
    probability: float | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
    weights: Weights | None = None,
) -> Strategy:
    """Build MARINA: clients send compressed gradient differences, and sometimes full gradients.

    A round has one step, and all clients must participate.

    Args:
        lr: Learning rate, or a schedule of it.
        uplink: Compressor of the gradient differences. It must be unbiased.
        probability: Probability of a round with uncompressed full-batch gradients, in (0, 1]. None
            uses 1 / (1 + omega), where omega is the compressor's relative variance; for random-k
            this equals the fraction of coordinates sent.
        momentum: Must be 0: the method has no momentum.
        nesterov: Must be False: the method does not support Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    reject_unsupported_options(
        "marina", "diana supports momentum", momentum=momentum, nesterov=nesterov
    )
    check_optional_fraction("probability", probability)
    link = FullOrCompressed(unwrap_and_require_unbiased("marina", uplink), 1.0)
    return Strategy(
        inner=sgd(lr, "reset", weight_decay=weight_decay),
        period=ConstantPeriod(1),
        correction=GradientChange(probability, link.compressor),
        uplink=link,
        mixing=ShiftedMean(link, weights=weights),
    )
