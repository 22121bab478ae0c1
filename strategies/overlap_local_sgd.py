"""Overlap Local-SGD: local SGD that overlaps communication with computation via an anchor model.

The anchor model is the global model, and it is averaged in the background while the clients
compute. At a synchronization, every client moves the fraction alpha of the way toward the average
from the previous synchronization, which has arrived in the meantime. Then the next averaging
starts. Communication is fully hidden as long as it takes less time than computation.

    Wang, Liang, Joshi. Overlap Local-SGD: An Algorithmic Approach to Hide Communication Delays in
    Distributed SGD. 2020. https://arxiv.org/abs/2002.09539

Paper symbol -> name here: alpha -> alpha, beta -> momentum (of the anchor model), z -> anchor, v ->
velocity, tau -> period, x_i after its local steps -> own. The clients' momentum is
`local_momentum`.

A message encodes the client's model at the start of the round, x_i after the pull toward the anchor
model, so the message can be sent immediately.

Differences from the paper:

- The first message is sent before the first local step. It encodes x_0 and has no effect. In the
  authors' code the first synchronization comes one step later.
- The velocity is in model units, as in the paper's rule. The authors' code keeps the velocity in
  gradient units, which is equivalent until the learning rate changes.
- A message encodes the difference between a client's model and the server's copy of that model, so
  a lossy uplink needs no error feedback. Error feedback would add the error twice, and is rejected.
"""

from dataclasses import dataclass
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from fedlocal.slots import Compressor, Period, Rate, Round, SendsStartModel, Switches, Timing
from fedlocal.slots.capabilities import Elementwise
from fedlocal.slots.compress.base import Identity
from fedlocal.slots.inner.sgd import check_momentum, sgd
from fedlocal.slots.mixing import OwnModels, Weights
from fedlocal.slots.mixing.base import Weighted
from fedlocal.slots.mixing.gossip import build_gossip_compressor
from fedlocal.slots.outer.base import RoundMomentum
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy
from fedlocal.utils.checks import check_number
from fedlocal.vectors.trees import weighted_mean


class ModelAndPublicCopy(NamedTuple):
    """A client's local model and the server's copy of it, which the client keeps between rounds.

    Attributes:
        own: The client's model x_i at the end of the last round, before it is pulled toward the
            global model, [P].
        public_copy: The client's model as the server has reconstructed it from the possibly
            compressed uploads, [P]. The next upload encodes the difference from this copy.
    """

    own: Tensor
    public_copy: Tensor


class AnchorState(NamedTuple):
    """Server state of Overlap Local-SGD, from which the global (anchor) model is updated.

    Attributes:
        public_copies: The server's copies of all clients' models, [K, P].
        velocity: Momentum buffer v of the global model, [P].
    """

    public_copies: Tensor
    velocity: RoundMomentum


@dataclass(frozen=True)
class LateAnchor(Weighted, OwnModels, SendsStartModel, Elementwise):
    """Delayed averaging that pulls each client toward a global model that is one round old.

    The model of client i becomes x_i <- (1 - alpha) x_i + alpha z. The global (anchor) model z
    follows the mean of the clients' models with momentum: v <- beta v + (mean - z), z <- z + v.
    """

    alpha: float
    momentum: float
    batched_fields: ClassVar[tuple[str, ...]] = ("alpha", "momentum")
    switches: ClassVar[Switches] = Switches(waits=False)

    def __post_init__(self) -> None:
        """Raise ValueError unless 0 <= alpha <= 1 and 0 <= momentum < 1."""
        super().__post_init__()
        check_momentum("momentum (of the anchor)", self.momentum)
        check_number("alpha", self.alpha)
        if not 0 <= self.alpha <= 1:
            raise ValueError(
                f"alpha must be in [0, 1], got {self.alpha}; the paper uses 0.6, 0 never averages"
                " and 1 discards the local steps"
            )

    def memory(self, x: Tensor) -> ModelAndPublicCopy:
        return ModelAndPublicCopy(x, x)

    def init(self, x: Tensor, num_clients: int) -> AnchorState:
        return AnchorState(x.repeat(num_clients, 1), torch.zeros_like(x))

    def begin(self, memory: ModelAndPublicCopy, incoming: Tensor) -> tuple[Tensor, Tensor]:
        return (1 - self.alpha) * memory.own + self.alpha * incoming, memory.public_copy

    def transmitted_model(self, start: Tensor, x: Tensor) -> Tensor:
        return start

    def end(self, memory: ModelAndPublicCopy, x: Tensor, public_copy: Tensor) -> ModelAndPublicCopy:
        return ModelAndPublicCopy(x, public_copy)

    def mix(
        self, state: AnchorState, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, AnchorState]:
        public_copies = state.public_copies.index_add(0, clients, received)
        if self.weights == "uniform":
            mean = public_copies.mean(0)
        else:
            mean = weighted_mean(public_copies[clients], info.weights)
        velocity = self.momentum * state.velocity + (mean - anchor[0])
        return velocity.unsqueeze(0), AnchorState(public_copies, velocity)


def overlap_local_sgd(
    lr: float | Rate = 0.1,
    period: int | Period = 10,
    alpha: float = 0.6,
    momentum: float = 0.0,
    local_momentum: float = 0.0,
    nesterov: bool = True,
    weight_decay: float = 0.0,
    uplink: Compressor = Identity(),
    weights: Weights | None = None,
) -> Strategy:
    """Build Overlap Local-SGD: local SGD whose communication overlaps with computation.

    In each round, clients are pulled toward an anchor model: a global model that is one round old.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        alpha: Fraction of the distance to the anchor model that a client moves at a
            synchronization, in [0, 1]. 0 never synchronizes, and 1 discards the local steps.
        momentum: Momentum of the anchor model, in [0, 1).
        local_momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum. It has no effect if `local_momentum` is
            0.
        weight_decay: Weight decay of the clients' optimizer.
        uplink: Compressor of the clients' messages. It must not have error feedback.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    return Strategy(
        inner=sgd(lr, "keep", local_momentum, nesterov and local_momentum != 0, weight_decay),
        period=period_of(period),
        uplink=build_gossip_compressor(uplink),
        mixing=LateAnchor(alpha, momentum, weights=weights),
        timing=Timing.OVERLAPPED,
    )
