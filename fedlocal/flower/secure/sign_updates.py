"""Detect updates that consist of signs, which a sum with unequal weights does not hide."""

import torch
from torch import Tensor

from fedlocal.rounds.run_state import RoundPlan
from fedlocal.rounds.simulation import Simulation

# An optimizer that reads the magnitudes of gradients shows it within this many steps.
_PROBED_STEPS = 2
# Relative difference of two updates that Adam's eps may cause.
_TOLERANCE = 0.02


def has_sign_only_updates(sim: Simulation, plan: RoundPlan) -> bool:
    """Return whether a client's update would depend only on the signs of its gradients.

    An example is one step of Adam. Secure aggregation does not hide such updates in a sum with
    unequal weights. The test runs a new local optimizer, without earlier state, on synthetic
    gradients with the learning rates of the round in `plan`.
    """
    lrs = sim.compute_learning_rates(plan)[sim.personal_steps : plan.steps.min()]
    if sim.strategy.sends_gradients or not lrs.any():
        return False
    probed = lrs[lrs != 0][:_PROBED_STEPS].tolist()
    cache = sim.once(_create_sign_test_cache)
    key = len(probed)
    if key not in cache:
        ones = torch.ones_like(sim.start)
        rng = torch.Generator().manual_seed(0)
        small = (0.02 + 0.1 * torch.rand(len(ones), generator=rng)).to(ones)
        unit_update, small_update = (
            _compute_synthetic_update(sim, probed, first) for first in (ones, small)
        )
        is_same = torch.isclose(unit_update, small_update, rtol=_TOLERANCE, atol=0) & (
            unit_update != 0
        )
        cache[key] = bool(is_same.sum() > len(unit_update) / 2)
    return cache[key]


def _create_sign_test_cache(sim: Simulation) -> dict[int, bool]:
    """Return an empty dict in which `has_sign_only_updates` caches its results for one run.

    The keys are the numbers of optimizer steps that were tested. `sim` is unused, but
    `Simulation.once`, which keeps the dict, passes it.
    """
    return {}


def _compute_synthetic_update(
    sim: Simulation, learning_rates: list[float], first_gradient: Tensor
) -> Tensor:
    """Run a new local optimizer on synthetic gradients, and return the parameter change [P].

    It starts from zero parameters and takes one step per learning rate. The first step uses
    `first_gradient`, and later steps use gradients of 1.
    """
    inner = sim.strategy.inner
    x = torch.zeros_like(sim.start)
    state = inner.begin(inner.init(x), inner.control(x))
    for lr in learning_rates:
        x, state = inner.step(x, first_gradient, state, x.new_tensor(lr))
        first_gradient = torch.ones_like(x)
    return x
