"""The L2 term, which the column `train_objective` adds to the training loss."""

from collections.abc import Iterable

from torch import Tensor

from fedlocal.objective.class_means import NearClassMeans
from fedlocal.objective.gradients import LocalParts
from fedlocal.objective.precision import widen_to_float32
from fedlocal.rounds.evaluations.columns import TRAIN_OBJECTIVE
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots.strategy import sum_l2_weight_decay
from fedlocal.vectors.trees import leaves

# Numbers that are squared at once, so that a large model is not copied.
_BLOCK_SIZE = 2**22


def reports_train_objective(sim: Simulation) -> bool:
    """Return whether the run reports `train_objective`, the training loss plus the L2 term.

    It does if there is an L2 term, and no extension has a column of that name.
    """
    if not sim.once(_sum_l2_coefficients):
        return False
    return not any(TRAIN_OBJECTIVE in extension.columns(sim) for extension in sim.extensions)


def compute_l2_term(sim: Simulation, x: Tensor, parts: LocalParts) -> float:
    """Compute the L2 penalty: coefficient / 2 times the squared norm of the trained parameters.

    These are the shared parameters x [P] and the personal parameters in `parts`. The coefficient is
    `model.l2` plus all weight decay that is added to the gradients.
    """
    spec = sim.objective.spec
    trained = [*leaves(parts.personal)]
    # The shared vector may hold class prototypes or base layers, which no step decays.
    if not isinstance(sim.objective.in_context, NearClassMeans):
        trained += [tensor for name, tensor in spec.named(x).items() if name not in spec.held]
    return sim.once(_sum_l2_coefficients) / 2 * sum_squares(trained)


def sum_squares(tensors: Iterable[Tensor]) -> float:
    """Return the squared norm of all entries, computed in at least float32."""
    blocks = (block for tensor in tensors for block in tensor.detach().flatten().split(_BLOCK_SIZE))
    return float(sum(widen_to_float32(block).abs().square().sum() for block in blocks))


def _sum_l2_coefficients(sim: Simulation) -> float:
    """Return the run's total L2 coefficient: the setting `model.l2` plus coupled weight decay."""
    return float(sim.objective.l2 + sum_l2_weight_decay(sim.strategy))
