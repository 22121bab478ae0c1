"""Double compression: local SGD with error-feedback compression on the uplink and the downlink.

Each client compresses the update of its local steps, and the server compresses the mean update.
Every sender keeps the compression error of its message as a residual, and adds the residual to its
next message. The model minus the residuals then follows the recursion of uncompressed local SGD.

    Gao, Xu, Huang. On the Convergence of Communication-Efficient Local SGD for Federated Learning.
    AAAI 2021. https://doi.org/10.1609/aaai.v35i9.16920

Paper symbol -> name here: e_i -> the uplink's residual, E -> the downlink's residual, C -> uplink
and downlink, mu -> momentum. The residuals have the units of the model's parameters, not of
gradients.

Possible differences from the paper, of which only the abstract was available:

- The clients keep their momentum at a synchronization, unless `buffers` selects another treatment.
  The paper's momentum rule is unconfirmed.
- A client that missed a round receives the full model, and the ledger counts these bytes.
"""

from fedlocal.slots import Compressor, Period, Rate
from fedlocal.slots.compress import TopK, error_feedback
from fedlocal.slots.inner import Buffers, sgd
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy


def double_compression(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    uplink: Compressor = TopK(0.01),
    downlink: Compressor = TopK(0.01),
    momentum: float = 0.0,
    buffers: Buffers = "keep",
    nesterov: bool = False,
    weight_decay: float = 0.0,
    weights: Weights | None = None,
) -> Strategy:
    """Return local SGD with compression and error feedback in both directions.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps per round, or a schedule of them.
        uplink: Compressor of the updates that the clients upload. It is wrapped in error feedback.
        downlink: Compressor of the server's broadcast. It is wrapped in error feedback.
        momentum: Momentum of the clients' SGD.
        buffers: What happens to the clients' momentum buffers after each round: "keep" them,
            "reset" them to zero, or "average" them over the clients.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    return Strategy(
        inner=sgd(lr, buffers, momentum, nesterov, weight_decay),
        period=period_of(period),
        uplink=error_feedback(uplink),
        downlink=error_feedback(downlink),
        mixing=WeightedMean(weights),
    )
