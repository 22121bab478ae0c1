"""MuLoCo: DiLoCo with Muon as the clients' optimizer and updates quantized to two bits.

Muon's orthogonalized steps produce updates that lose little under coarse quantization. Each client
keeps the quantization error in a decaying error-feedback residual. The server takes DiLoCo's
Nesterov momentum step.

    Thérien, Huang, Defazio, Rish, Belilovsky. MuLoCo: Muon is a practical inner optimizer for
    DiLoCo. 2025. https://arxiv.org/abs/2505.23725

Paper symbol -> name here: H -> period, beta -> error_decay, E -> the uplink's residual, C ->
uplink.

`momentum` and `nesterov` configure Muon. `betas` configures the AdamW that updates vectors and
embeddings.

Differences from the authors' code:

- The authors' code also multiplies an update by the outer learning rate when the update enters the
  residual. This implementation does not.
- The authors' code trains the output layer with AdamW. To do the same, list the output layer in
  `exclude`, unless it is tied to an embedding.
- The authors' second quantization, of the mean update, is omitted. `downlink` compresses the outer
  step instead.
"""

from collections.abc import Sequence
from dataclasses import replace

from fedlocal.slots import Compressor, Period, Rate
from fedlocal.slots.compress import BinMeans, PerLayer, decayed_feedback
from fedlocal.slots.compress.base import Identity
from fedlocal.slots.inner.adamw import DecayedParameters, Muon
from fedlocal.slots.inner.base import Buffers
from fedlocal.slots.mixing import Weights
from fedlocal.slots.strategy import Strategy

from .diloco import diloco

DEFAULT_UPLINK = PerLayer(BinMeans())


def muloco(
    lr: float | Rate = 1e-3,
    period: int | Period = 30,
    outer_lr: float | Rate = 0.7,
    outer_momentum: float = 0.9,
    error_decay: float = 0.9,
    uplink: Compressor = DEFAULT_UPLINK,
    downlink: Compressor = Identity(),
    momentum: float = 0.9,
    nesterov: bool = False,
    exclude: Sequence[str] = (),
    weight_decay: float = 0.1,
    betas: tuple[float, float] = (0.9, 0.95),
    buffers: Buffers = "keep",
    weights: Weights | None = None,
    decayed: DecayedParameters = "all",
) -> Strategy:
    """Build MuLoCo: DiLoCo with Muon on the clients and quantized updates with error feedback.

    Muon updates the matrices, and AdamW updates the vectors and embeddings. Muon's steps are scaled
    to the size of AdamW's steps, so the hyperparameters mean the same as in `diloco`.

    Args:
        lr: Learning rate of the clients' Muon and AdamW, or a schedule of it.
        period: Number of local steps per round, or a schedule of them.
        outer_lr: Learning rate of the server's (outer) optimizer, or a schedule of it, which counts
            a round as one step.
        outer_momentum: Nesterov momentum of the server's (outer) optimizer.
        error_decay: Factor in [0, 1] by which the error-feedback residual is multiplied in each
            round. 1 is plain error feedback.
        uplink: Compressor of the clients' updates, which is wrapped in error feedback. The default
            quantizes each layer to two bits per value.
        downlink: Compressor of the server's broadcast.
        momentum: Momentum of Muon.
        nesterov: Whether Muon uses Nesterov momentum.
        exclude: Name patterns of parameters or modules that AdamW updates instead of Muon, such as
            the output layer.
        weight_decay: Decoupled weight decay of Muon and AdamW.
        betas: Decay rates of AdamW's first and second moments, each in [0, 1).
        buffers: What happens to the optimizer's moments at a synchronization: `"keep"` leaves them
            on each client, `"reset"` sets them to zero, and `"average"` averages them with the
            models.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
        decayed: Parameters that weight decay applies to: `"all"`, or `"matrices"`, which excludes
            biases and normalization gains.
    """
    inner = Muon(
        lr,
        buffers,
        (betas[0], betas[1]),
        weight_decay=weight_decay,
        decayed=decayed,
        momentum=momentum,
        nesterov=nesterov,
        exclude=exclude,
    )
    dense = diloco(lr, period, outer_lr, outer_momentum, weights=weights, downlink=downlink)
    return replace(dense, inner=inner, uplink=decayed_feedback(uplink, error_decay))
