"""Detect updates that consist of signs, which a sum with unequal weights does not hide."""

import torch
from torch import Tensor

from fedlocal.rounds.run_state import RoundPlan
from fedlocal.rounds.simulation import Simulation

# An optimizer that reads the magnitudes of gradients shows it within this many steps.
_PROBED_STEPS = 2


def gives_signs(sim: Simulation, plan: RoundPlan) -> bool:
    """Return whether a member's steps with a reset optimizer ignore the gradients' magnitudes."""
    rates = sim.step_sizes(plan)[sim.personal_steps : plan.steps.min()]
    if sim.strategy.sends_gradients or not rates.any():
        return False
    probed = rates[rates != 0][:_PROBED_STEPS].tolist()
    known, key = sim.once(_create_cache), len(probed)
    if key not in known:
        one, other = (_take_steps(sim, probed, seed) for seed in (0, 1))
        is_same = torch.isclose(one, other, rtol=1e-3, atol=0) & (one != 0)
        known[key] = bool(is_same.sum() > len(one) / 2)
    return known[key]


def _create_cache(sim: Simulation) -> dict[int, bool]:
    return {}


def _take_steps(sim: Simulation, rates: list[float], seed: int) -> Tensor:
    """Return the update for positive gradients with random magnitudes from 0.01 to 1."""
    inner, x = sim.strategy.inner, torch.zeros_like(sim.start)
    state, rng = inner.begin(inner.init(x), inner.control(x)), torch.Generator().manual_seed(seed)
    for rate in rates:
        gradient = 0.01 ** torch.rand(len(x), generator=rng)
        x, state = inner.step(x, gradient.to(x), state, x.new_tensor(rate))
    return x
