"""signSGD with majority vote: clients send gradient signs, and the server follows the majority.

The uplink carries one bit per parameter, and the broadcast carries one of three values per
parameter. The vote bounds the influence of a client with very large gradients. With momentum the
method is Signum.

    Bernstein, Wang, Azizzadenesheli, Anandkumar. signSGD: Compressed Optimisation for Non-Convex
    Problems. 2018. https://arxiv.org/abs/1802.04434
    Bernstein, Zhao, Azizzadenesheli, Anandkumar. signSGD with Majority Vote is Communication
    Efficient and Fault Tolerant. 2019. https://arxiv.org/abs/1810.05291

Paper symbol -> name here: eta -> lr, beta -> momentum, sign(m) -> the signs of the message.

A round has one local step. Each parameter moves by `lr` according to the majority sign, whatever
the size of a client's step, so the factor 1 - beta in the papers' momentum has no effect. A tied
vote leaves the parameter unchanged. Every coordinate of the server's step is therefore -lr, 0 or
lr, which TernGrad encodes exactly in two bits. Weight decay is part of the gradient whose sign is
sent.

Differences from the papers:

- A message also contains one float, the mean magnitude of the client's step, which the vote
  ignores.
- One bit cannot encode zero, so a zero gradient is sent with a random sign. The authors' code
  always sends the same sign for zero. That moves parameters that no client's data affect, and
  outvotes the few clients whose data do affect a parameter. With uplink=identity, a zero gradient
  abstains from the vote.
"""

from dataclasses import dataclass

import torch
from torch import Tensor

from fedlocal.slots import Compressor, Mixing, Rate, Round
from fedlocal.slots.compress import ScaledSign, TernGrad
from fedlocal.slots.inner import sgd
from fedlocal.slots.period import ConstantPeriod
from fedlocal.slots.strategy import Strategy
from fedlocal.vectors.trees import Tree


@dataclass(frozen=True)
class MajorityVote(Mixing):
    """signSGD's aggregation rule, a majority vote on the signs of the clients' updates.

    Each parameter moves by the learning rate in the winning direction; a tie leaves it unchanged.
    """

    def mix(
        self, state: Tree, anchor: Tensor, received: Tensor, clients: Tensor, info: Round
    ) -> tuple[Tensor, Tree]:
        # A sum of signs is an integer, so a tie is exactly zero; a weighted mean might miss it.
        majority = torch.sign(torch.sign(received).sum(0))
        return info.lr * majority.unsqueeze(0), state


def sign_sgd(
    lr: float | Rate = 0.01,
    momentum: float = 0.0,
    uplink: Compressor = ScaledSign(toss=True),
    downlink: Compressor = TernGrad(),
    nesterov: bool = False,
    weight_decay: float = 0.0,
) -> Strategy:
    """Build signSGD with majority vote, or Signum if `momentum` is set.

    A round has one local step. The server votes on the signs of the clients' decoded updates.

    Args:
        lr: Learning rate, or a schedule of it: the distance that each parameter moves in a round,
            unless its vote is tied.
        momentum: Momentum of the clients' SGD. A value above 0 gives Signum.
        uplink: Compressor of the clients' updates. The default sends one sign bit per parameter.
        downlink: Compressor of the server's broadcast. The default, TernGrad, encodes the result of
            the vote exactly.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
    """
    return Strategy(
        inner=sgd(lr, "keep", momentum, nesterov, weight_decay),
        period=ConstantPeriod(1),
        uplink=uplink,
        downlink=downlink,
        mixing=MajorityVote(),
    )
