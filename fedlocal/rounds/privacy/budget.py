"""Keep a run within its privacy budget: end it in time, or refuse it before training."""

from dataclasses import replace
from math import inf, isfinite

from fedlocal.rounds.goal import Goal
from fedlocal.rounds.metrics import EPSILON
from fedlocal.rounds.privacy.sites import SiteAccount, is_awaiting_site_noise_reports
from fedlocal.rounds.simulation import Simulation

# Relative excess of epsilon that rounding may cause.
_TOLERANCE = 1e-6


class BudgetExceeded(ValueError):
    """A run would exceed or void its privacy budget."""


def check_privacy_budget(sim: Simulation, epsilon: float | None) -> None:
    """Raise BudgetExceeded unless a run keeps its budget, if it has one.

    Args:
        sim: The run, with its costs outside the rounds, and shortened to a goal on epsilon.
        epsilon: Any `privacy.epsilon`, which the rounds spend whole. A goal on epsilon leaves
            room for finite further costs.
    """
    account = sim.account
    # A site leaves this to its server, which knows the costs of all sites.
    if account is None or account.budget is None or sim.clients.here:
        return
    budget = "the budget of goal.target" if epsilon is None else f"privacy.epsilon={epsilon:g}"
    reasons = [
        f"{cost.what}: {cost.instead}"
        + (", which privacy.assume_public=true states" if cost.epsilon is None else "")
        for cost in account.learnt
        if epsilon is not None or cost.epsilon is None or not isfinite(cost.epsilon)
    ]
    if reasons:
        is_bounded = all(
            cost.epsilon is not None and isfinite(cost.epsilon) for cost in account.learnt
        )
        raise BudgetExceeded(
            f"{budget} does not cover {'. Nor does it cover '.join(reasons)}. With privacy.noise"
            " and no budget, the run trains and reports its true epsilon"
            + ", which goal.metric=epsilon goal.target=E keeps below E"
            * is_bounded
        )
    if epsilon is None:
        return
    if isinstance(account, SiteAccount):
        is_exceeded = account.calibration is not None and account.calibration[1] < sim.rounds
    else:
        is_exceeded = (account.of_rounds(sim.rounds) or 0.0) > epsilon * (1 + _TOLERANCE)
    if is_exceeded:
        raise BudgetExceeded(
            f"{budget} does not cover {sim.rounds} rounds, since its noise is calibrated for fewer."
            f" A new run with privacy.rounds={sim.rounds} can be extended up to that number"
        )


def limit_rounds_to_privacy_budget(sim: Simulation) -> Simulation:
    """Return the run shortened to the number of rounds that its privacy budget allows.

    The budget is `goal.target` if `goal.metric` is epsilon, and the returned run then has no goal.
    Other runs are returned unchanged. If remote sites have yet to report their noise, the server
    shortens the run later.

    Raises:
        ValueError: The first round exceeds the budget, or the goal has no target or has a patience.
    """
    goal = sim.goal
    if goal.metric != EPSILON or sim.account is None:
        return sim
    if goal.target is None or goal.patience is not None:
        raise ValueError(
            "goal.metric=epsilon ends a run when its budget is spent; give goal.target=8 without"
            " goal.patience"
        )
    if is_awaiting_site_noise_reports(sim.account):
        # The server applies the goal once it knows the sites' noise.
        return replace(sim, goal=Goal())
    rounds = sim.account.rounds_within(goal.target, sim.rounds)
    if rounds == 0:
        first_epsilon = sim.account.epsilon(1)
        cost = (
            "has no epsilon without noise"
            if first_epsilon is None
            else f"costs {first_epsilon:.3g}"
        )
        raise ValueError(
            f"goal.target={goal.target:g} of epsilon allows no round, as the first {cost}; use"
            " more noise, or privacy.epsilon, which calibrates the noise"
        )
    budget = min(sim.account.left_for_rounds(goal.target), sim.account.budget or inf)
    return replace(sim, rounds=rounds, goal=Goal(), account=replace(sim.account, budget=budget))
