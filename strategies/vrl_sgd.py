"""VRL-SGD: variance-reduced local SGD, which corrects each client's gradient drift.

Each client estimates its drift Delta_i, the difference between its own gradient and the mean
gradient, and subtracts Delta_i from every local gradient. Clients with non-IID data then follow the
same direction between two synchronizations.

    Liang, Shen, Liu, Pan, Chen, Cheng. Variance Reduced Local SGD with Lower Communication
    Complexity. 2019. https://arxiv.org/abs/1912.12844

Paper symbol -> name here: Delta_i -> drift, x_i -> local, x_hat -> start, k * gamma -> step_sum.
Every vector is flat, with shape [P].

The update of Delta_i at the end of a round needs the new global model, so the update is applied at
the start of the next round. `warmup` (VRL-SGD-W) makes the first round one step long, which
initializes Delta_i to the difference between the client's first gradient and the mean first
gradient.

With momentum, k gamma is replaced by the sum of the effective learning rates
(`InnerOptimiser.effective`). This sum is the distance that a constant gradient of 1 moves a client
whose momentum buffer starts at zero. Dividing by k gamma itself would make the drifts too large by
a factor of up to 1 / (1 - momentum), and training would diverge even on two quadratic losses.

All clients must start a round with equal momentum buffers, so that the buffers cancel in the
difference from the mean. buffers="reset" sets the buffers to zero, and buffers="average" sends and
averages them with the models, as the authors' code does. buffers="keep" is rejected, because the
drifts and the buffers would amplify each other.

The drift is subtracted before the momentum update. The authors' code subtracts it afterward, so the
two are equal only without momentum.

Weight decay is part of the gradient, so the fixed point is the optimum of the regularized mean
loss.

The paper has no compression. Two additions are our variant, without a proof: `drift_rate` scales
the update of Delta_i, and behind a lossy downlink the server removes the effect of the mean Delta_i
from its broadcast (`fedlocal/slots/correction/drift.py`).
"""

from dataclasses import dataclass
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from fedlocal.slots import Compressor, Guarantee, Rate, View
from fedlocal.slots.capabilities import Elementwise
from fedlocal.slots.compress.base import Identity
from fedlocal.slots.correction.drift import Damped
from fedlocal.slots.inner import Buffers, sgd
from fedlocal.slots.mixing import WeightedMean, Weights
from fedlocal.slots.period import SwitchPeriod
from fedlocal.slots.strategy import Strategy
from fedlocal.vectors.trees import Tree


class DriftState(NamedTuple):
    """A VRL-SGD client's drift estimate, and the values from which the next round updates it.

    drift: Delta_i, the client's gradient minus the mean gradient, [P]. Its weighted mean is zero
        if the downlink is lossless.
    local: The client's model as the server decoded it at the end of its last round, [P].
    step_sum: Sum of that round's effective learning rates, []; zero before the first round.
    """

    drift: Tensor
    local: Tensor
    step_sum: Tensor


def update_drift(state: DriftState, start: Tensor, rate: float = 1.0) -> Tensor:
    """Return a client's next drift [P], given the global model `start` that it has received."""
    # Masked, not branched: step_sum is one number per client under vmap.
    ready = state.step_sum > 0
    scale = torch.where(ready, 1.0 / torch.where(ready, state.step_sum / rate, 1.0), 0.0)
    return state.drift + scale * (start - state.local)


@dataclass(frozen=True)
class DriftCorrection(Damped, Elementwise):
    """Subtract from each local gradient the client's estimated deviation from the mean gradient."""

    learns_from_broadcast: ClassVar[bool] = True

    @property
    def requires(self) -> frozenset[Guarantee]:
        """Require the guarantees under which the mean of Delta_i stays zero."""
        # A lossy uplink keeps that mean: drifts are computed from the decoded models. So do weights
        # and equal buffers: they occur on both sides of the difference to the mean.
        harmless = {Guarantee.LOSSLESS_UPLINK, Guarantee.EQUAL_WEIGHTS, Guarantee.FRESH_BUFFERS}
        # The server keeps nothing that a client reports.
        harmless |= {Guarantee.HONEST_REPORTS, Guarantee.SCREENED_UPDATES}
        return frozenset(Guarantee) - harmless

    def init(self, x: Tensor) -> DriftState:
        return DriftState(torch.zeros_like(x), torch.zeros_like(x), x.new_zeros(()))

    def begin(
        self, state: DriftState, start: Tensor, control: Tree, full_gradient: Tree
    ) -> DriftState:
        return state._replace(drift=update_drift(state, start, self.applied_rate))

    def correct(self, grad: Tensor, x: Tensor, state: DriftState, view: View) -> Tensor:
        return grad - state.drift

    def end(
        self, state: DriftState, start: Tensor, public_copy: Tensor, step_sum: Tensor, control: Tree
    ) -> tuple[DriftState, Tree]:
        # The public copy and not x: behind a lossy uplink the decoded model enters the mean.
        return DriftState(state.drift, public_copy, step_sum), ()


def vrl_sgd(
    lr: float | Rate = 0.1,
    period: int = 20,
    warmup: bool = False,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 0.0,
    buffers: Buffers = "reset",
    weights: Weights | None = None,
    drift_rate: float | None = None,
    uplink: Compressor = Identity(),
    downlink: Compressor = Identity(),
) -> Strategy:
    """Build VRL-SGD: local SGD in which each client subtracts its estimated gradient drift.

    Args:
        lr: Learning rate of the clients, or a schedule of it.
        period: Number of local steps per round.
        warmup: Whether the first round has a single step, which initializes the drift estimates
            from the first gradients (VRL-SGD-W).
        momentum: Momentum of the clients' SGD.
        nesterov: Whether the clients use Nesterov momentum.
        weight_decay: Weight decay of the clients' optimizer.
        buffers: What happens to the momentum buffers at a synchronization: `"reset"` sets them to
            zero, and `"average"` averages them with the models. `"keep"` is rejected if there is
            momentum.
        weights: Aggregation weights: "examples", "uniform" or "batch_size". None weights the
            clients by their examples, unless a setting needs equal weights.
        drift_rate: Factor on the update of the drift, in (0, 1]; 1 is the paper's rule. None
            chooses a rate that is stable behind the run's uplink.
        uplink: Compressor of the clients' updates. No error feedback is added.
        downlink: Compressor of the server's broadcast. Wrap a biased one in `ErrorFeedback`.

    >>> strategy = vrl_sgd(lr=0.05, period=10, warmup=True)
    >>> strategy.correction, strategy.period
    (DriftCorrection(drift_rate=None), SwitchPeriod(before=1, after=10, at=1))
    """
    return Strategy(
        inner=sgd(lr, buffers, momentum, nesterov, weight_decay),
        correction=DriftCorrection(drift_rate=drift_rate),
        period=SwitchPeriod(before=1, after=period, at=int(warmup)),
        uplink=uplink,
        downlink=downlink,
        mixing=WeightedMean(weights),
    )
