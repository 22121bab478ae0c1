"""Find the weight decay of a strategy that is the gradient of an L2 term."""

from fedlocal.slots.correction import Chain, decay_of
from fedlocal.slots.custom import is_shipped_with_fedlocal
from fedlocal.slots.inner.around import OptimizerWrapper
from fedlocal.slots.inner.base import InnerOptimiser
from fedlocal.slots.inner.lars import LARS
from fedlocal.slots.strategy import Strategy


def sum_l2_weight_decay(strategy: Strategy) -> float:
    """Return the total coefficient of the L2 weight decay that a strategy adds to its gradients.

    The client optimizer and built-in gradient corrections count. Decoupled weight decay, as in
    AdamW, and corrections that a user wrote do not.
    """
    # `decay_of` calls a correction on a dummy vector, which a user's code need not accept.
    corrections = (
        part for part in Chain(strategy.correction).parts if is_shipped_with_fedlocal(type(part))
    )
    optimizer_decay = strategy.inner.decay_of_loss or _get_lars_weight_decay(strategy.inner)
    return optimizer_decay + sum(map(decay_of, corrections))


def _get_lars_weight_decay(optimizer: InnerOptimiser) -> float:
    """Return the weight decay of a possibly wrapped LARS optimizer; 0 for other optimizers.

    Unlike SGD, LARS does not report its decay in `decay_of_loss`, because sharpness-aware
    minimization reads that property and would take different steps.
    """
    while isinstance(optimizer, OptimizerWrapper):
        optimizer = optimizer.inner
    return optimizer.weight_decay if isinstance(optimizer, LARS) else 0.0
