"""PowerSGD: low-rank gradient compression with error feedback and server momentum.

A client sends the gradient of each layer as the product of two thin matrices. One step of power
iteration per round, warm-started from the previous round, finds these matrices cheaply.

    Vogels, Karimireddy, Jaggi. PowerSGD: Practical Low-Rank Gradient Compression for Distributed
    Optimization. 2019. https://arxiv.org/abs/1905.13727

Paper symbol -> name here: r -> rank, Q -> the compressor's state, e_w -> the uplink's residual,
lambda -> momentum, gamma -> lr.

The clients have no momentum of their own: as in the paper, momentum acts on the decompressed mean.

Differences from the paper:

- Each client compresses its own vector (see `PowerSGD`), and the client's residual is the error of
  its own message. The authors' code subtracts the mean of all messages instead.
- The default momentum is PyTorch's Nesterov momentum, g + lambda m. The paper steps along g + m.
- The residual and the momentum are in model units, so lowering `lr` does not rescale them.
- With period > 1, the update from all local steps of the round is compressed.
- This is a variant with a dense broadcast, unless the run's `downlink` compresses it. Its bytes are
  not those of the paper, whose workers all-reduce the factors and so compress the mean.
"""

from fedlocal.slots import Compressor, Period, Rate
from fedlocal.slots.compress import PowerSGD, error_feedback
from fedlocal.slots.inner import SGD
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.outer import OuterSGD
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy


def power_sgd(
    lr: float | Rate = 0.1,
    period: int | Period = 1,
    uplink: Compressor = PowerSGD(2),
    momentum: float = 0.9,
    weight_decay: float = 0.0,
    nesterov: bool = True,
    weights: Weights | None = None,
) -> Strategy:
    """Build PowerSGD: low-rank compression of updates, with error feedback and server momentum.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of local steps per round, or a schedule of them. The paper uses 1.
        uplink: Compressor of the clients' updates, which is wrapped in error feedback. The default
            is PowerSGD of rank 2.
        momentum: Momentum of the server's optimizer. The clients have no momentum.
        weight_decay: Weight decay of the clients' optimizer.
        nesterov: Whether the server uses Nesterov momentum.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    return Strategy(
        inner=SGD(lr, weight_decay=weight_decay),
        period=period_of(period),
        uplink=error_feedback(uplink),
        mixing=WeightedMean(weights),
        outer=OuterSGD(1.0, momentum, nesterov and momentum != 0),
    )
