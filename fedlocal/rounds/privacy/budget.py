"""End a run before the round that would exceed its privacy budget."""

from dataclasses import replace
from math import inf

from fedlocal.rounds.goal import Goal
from fedlocal.rounds.metrics import EPSILON
from fedlocal.rounds.privacy.sites import is_awaiting_site_noise_reports
from fedlocal.rounds.simulation import Simulation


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
