"""EF-signSGD: sign compression with error feedback, which uploads one bit per parameter.

A message contains the signs of a client's update and the mean magnitude of the update's entries.
The client keeps the compression error and adds it to the next message, which compensates for the
magnitudes that the signs lose.

    Karimireddy, Rebjock, Stich, Jaggi. Error Feedback Fixes SignSGD and other Gradient Compression
    Schemes. 2019. https://arxiv.org/abs/1901.09847

Paper symbol -> name here: e_t -> the uplink's residual, Delta_t -> the message, gamma -> lr,
p_t -> the update x - start. The residuals have the units of the model's parameters, as in the
paper.

Differences from the paper:

- The paper has one worker, whereas here the server averages many clients.
- The signs have one scale per layer, and momentum is applied before compression. Both choices
  follow the authors' code.
- With period > 1, the update of all local steps is compressed (local EF-signSGD).
"""

from fedlocal.slots import Compressor, Period, Rate
from fedlocal.slots.compress import PerLayer, ScaledSign
from fedlocal.slots.inner import Buffers
from fedlocal.slots.mixing import Weights
from fedlocal.slots.strategy import Strategy

from .qsparse_local_sgd import qsparse_local_sgd


def ef_sign_sgd(
    lr: float | Rate = 0.1,
    period: int | Period = 1,
    uplink: Compressor = PerLayer(ScaledSign()),
    momentum: float = 0.0,
    buffers: Buffers = "keep",
    nesterov: bool = False,
    weight_decay: float = 0.0,
    weights: Weights | None = None,
) -> Strategy:
    """Return EF-signSGD, in which the clients upload scaled signs with error feedback.

    Args:
        lr: Learning rate of the clients. It may be a schedule.
        period: Number of local steps per round, or a schedule of them. The paper takes one step.
        uplink: Compressor of the updates that the clients upload. It is wrapped in error feedback.
            The default has one scale per layer; without `PerLayer`, all layers share one scale.
        momentum: Momentum of the clients' SGD.
        buffers: What happens to the clients' momentum buffers after each round: "keep" them,
            "reset" them to zero, or "average" them over the clients.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    return qsparse_local_sgd(lr, period, uplink, momentum, buffers, nesterov, weight_decay, weights)
