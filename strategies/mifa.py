"""MIFA: the server substitutes the last stored update for each client that is unavailable.

The server's step is the mean of all clients' most recent updates. A client that is rarely available
therefore has the same weight as any other client, and the server does not need to know the clients'
availability. The drawback is that the stored updates are stale.

    Gu, Huang, Zhang, Huang. Fast Federated Learning in the Presence of Arbitrary Device
    Unavailability. 2021. https://arxiv.org/abs/2106.04159

Paper symbol -> name here: eta_t -> lr, K -> period, -G^i -> last.

The server stores one model-sized vector for each client that has participated; `spill` offloads
these vectors to disk. All clients have the same aggregation weight.

Differences from the paper:

- In the paper, all clients respond in the first round. Here a client's stored update is zero until
  the client first responds, as in the variant of the authors' code that does not wait.
- A round in which no update arrives changes nothing.
"""

from fedlocal.slots import Period, Rate
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import Weights
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy

from .fedvarp import RememberedMean


def mifa(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    epochs: float | None = None,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
    weights: Weights | None = None,
) -> Strategy:
    """Build MIFA: the server averages the latest update of every client, available or not.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        epochs: Number of local epochs per round, which overrides `period`. None uses `period`.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    return Strategy(
        inner=sgd(lr, "reset", momentum, nesterov, weight_decay),
        period=period_of(period, epochs),
        mixing=RememberedMean(unbiased=False, weights=weights),
    )
