"""DoubleSqueeze: synchronous SGD with error-feedback compression in both directions.

At every step, the clients compress their gradients, and the server compresses the mean of the
received gradients. Every sender keeps the compression error of its message as a residual, and adds
the residual to its next message.

    Tang, Yu, Lian, Zhang, Liu. DoubleSqueeze: Parallel Stochastic Gradient Descent with Double-Pass
    Error-Compensated Compression. 2019. https://arxiv.org/abs/1905.05957

Paper symbol -> name here: delta^(i) -> the uplink's residual, delta -> the downlink's residual,
Q -> uplink and downlink, gamma -> lr.

Differences from the paper:

- The residuals have the units of the model's parameters (gamma delta), not of gradients. The two
  forms are equivalent while the learning rate is constant. When the learning rate drops, a residual
  is sent with the old learning rate here, and with the new learning rate in the paper.
- Momentum is applied before compression, as in `ef_sign_sgd`. The paper has no momentum.
"""

from fedlocal.slots import Compressor, Rate
from fedlocal.slots.compress import PerLayer, ScaledSign
from fedlocal.slots.inner import Buffers
from fedlocal.slots.mixing import Weights
from fedlocal.slots.strategy import Strategy

from .double_compression import double_compression


def double_squeeze(
    lr: float | Rate = 0.1,
    uplink: Compressor = PerLayer(ScaledSign()),
    downlink: Compressor = PerLayer(ScaledSign()),
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
    buffers: Buffers = "keep",
    weights: Weights | None = None,
) -> Strategy:
    """Return DoubleSqueeze: one step per round, compressed with error feedback in both directions.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        uplink: Compressor of the updates that the clients upload. It is wrapped in error feedback.
            The default sends one bit per parameter and one scale per layer.
        downlink: Compressor of the server's broadcast. It is wrapped in error feedback, and has the
            same default as `uplink`.
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
        buffers: What happens to the clients' momentum buffers after each round: "keep" them,
            "reset" them to zero, or "average" them over the clients.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    return double_compression(
        lr, 1, uplink, downlink, momentum, buffers, nesterov, weight_decay, weights
    )
