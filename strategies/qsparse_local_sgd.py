"""Qsparse-local-SGD: local SGD with sparsified and quantized updates and error feedback.

After its local steps, a client quantizes and sends the coordinates of its update that have the
largest magnitude. The client keeps the compression error and adds it to its next update.

    Basu, Data, Karakus, Diggavi. Qsparse-local-SGD: Distributed SGD with Quantization,
    Sparsification, and Local Computations. 2019. https://arxiv.org/abs/1906.02367

Paper symbol -> name here: m_t -> the uplink's residual, QComp_k -> uplink, H -> period.

The server broadcasts the uncompressed model.
"""

from fedlocal.slots import Compressor, Period, Rate
from fedlocal.slots.compress import QSGD, QuantisedTopK, TopK, error_feedback
from fedlocal.slots.inner import Buffers, sgd
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.period import period_of
from fedlocal.slots.strategy import Strategy


def qsparse_local_sgd(
    lr: float | Rate = 0.1,
    period: int | Period = 20,
    uplink: Compressor = QuantisedTopK(TopK(0.01), QSGD(16)),
    momentum: float = 0.0,
    buffers: Buffers = "keep",
    nesterov: bool = False,
    weight_decay: float = 0.0,
    weights: Weights | None = None,
) -> Strategy:
    """Build Qsparse-local-SGD: local SGD with sparsified, quantized updates and error feedback.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        uplink: Compressor of the clients' updates, which is wrapped in error feedback. The default
            keeps the largest 1% of the coordinates and quantizes them with QSGD.
        momentum: Momentum of the clients' SGD.
        buffers: What happens to the momentum buffers at a synchronization: `"keep"` leaves them on
            each client, `"reset"` sets them to zero, and `"average"` averages them with the models.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    return Strategy(
        inner=sgd(lr, buffers, momentum, nesterov, weight_decay),
        period=period_of(period),
        uplink=error_feedback(uplink),
        mixing=WeightedMean(weights),
    )
