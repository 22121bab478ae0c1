"""Data-parallel AdamW: one AdamW step per round along the mean of the clients' gradients.

This is how large models are trained over fast links, and it is the baseline of DiLoCo. Each
client's gradient is weighted by the number of targets that count in its loss. A round therefore
equals one step of `torch.optim.AdamW` on the union of the clients' batches, even if the batches
differ in size or contain ignored targets.

    Loshchilov, Hutter. Decoupled Weight Decay Regularization. 2019.
    https://arxiv.org/abs/1711.05101

Paper symbol -> name here: alpha eta_t -> lr, beta_1 and beta_2 -> betas, epsilon -> eps, lambda /
alpha -> weight_decay.

The defaults are those of the inner optimizer of `diloco`. The run's `clip_norm` clips the mean
gradient, not each client's gradient. AdamW's momentum is the first of `betas`, so setting
`momentum` or `nesterov` raises an error.

Differences from the paper: the weight decay is multiplied by the learning rate, as in PyTorch.
"""

from dataclasses import replace

from fedlocal.slots import Rate
from fedlocal.slots.inner.adamw import AdamW, DecayedParameters, restrict_weight_decay
from fedlocal.slots.inner.sgd import reject_unsupported_options
from fedlocal.slots.mixing import Weights
from fedlocal.slots.mixing.server_steps import GradientStep
from fedlocal.slots.period import ConstantPeriod
from fedlocal.slots.strategy import Strategy


def adamw(
    lr: float | Rate = 1e-3,
    weight_decay: float = 0.1,
    betas: tuple[float, float] = (0.9, 0.95),
    eps: float = 1e-8,
    decayed: DecayedParameters = "all",
    momentum: float = 0.0,
    nesterov: bool = False,
    weights: Weights | None = None,
) -> Strategy:
    """Return data-parallel AdamW, which averages the clients' gradients at every step.

    Args:
        lr: Learning rate of AdamW. It may be a schedule.
        weight_decay: Decoupled weight decay of AdamW.
        betas: Decay rates of AdamW's first and second moment estimates, each in [0, 1).
        eps: Term that is added to the square root of the second moment for numerical stability.
        decayed: Parameters to which weight decay applies: "all", or "matrices" to exclude biases
            and the gains of normalization layers.
        momentum: Must be 0. Set the first of `betas` instead.
        nesterov: Must be False, because AdamW has no Nesterov momentum.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
    """
    reason = "AdamW's momentum is the first of betas. Set betas instead"
    reject_unsupported_options("adamw", reason, momentum=momentum, nesterov=nesterov)
    # Clients use this optimizer only for their personal parameters.
    inner = restrict_weight_decay(
        AdamW(lr, "keep", (betas[0], betas[1]), eps, weight_decay), decayed
    )
    server = GradientStep(replace(inner, lr=1.0), weights=weights)
    return Strategy(inner=inner, period=ConstantPeriod(1), mixing=server)
