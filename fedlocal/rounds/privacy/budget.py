"""Account for privacy loss outside training, and keep a run within its privacy budget.

`list_preprocessing_privacy_costs` lists the statistics of the clients' examples that were used to
prepare the run, and `list_tuning_privacy_costs` the decisions based on metrics of these examples.
The account adds these privacy costs to that of the rounds. A run that would exceed its budget is
ended in time, or refused before training.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from math import inf, isfinite

import numpy as np
from torch import nn

from fedlocal.data.clients.clients import Clients
from fedlocal.data.loaders.heart_disease import FITTED_STATISTICS as OF_HOSPITALS
from fedlocal.data.loaders.vision.scaling import FITTED_STATISTICS as OF_IMAGES
from fedlocal.rounds.goal import Goal
from fedlocal.rounds.metrics import EPSILON
from fedlocal.rounds.privacy.example import SiteAccount, is_awaiting_site_noise_reports
from fedlocal.rounds.privacy.randomness import has_secret_key
from fedlocal.rounds.privacy_accounting import PrivacyCost
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots.period import Period
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Relative excess of epsilon that rounding may cause.
_TOLERANCE = 1e-6

# Key in the privacy report.
_ASSUMED_PUBLIC = "assumed_public"
# How to avoid the statistics that `dataset.preparation` does not replace.
_REMEDIES = {
    OF_IMAGES: "dataset.normalize=unit and public constants have no privacy cost",
    OF_HOSPITALS: "dataset=heart_disease has no privacy cost with a public dataset.preparation",
}


class BudgetExceeded(ValueError):
    """A run would exceed or void its privacy budget."""


def check_privacy_budget(sim: Simulation, epsilon: float | None) -> None:
    """Raise BudgetExceeded unless a run keeps its budget, if it has one.

    `sim` has its costs outside the rounds, and is shortened to a goal on epsilon. `epsilon` is any
    `privacy.epsilon`, which the rounds spend whole. A goal leaves room for finite further costs.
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


def build_infinite_privacy_cost(statistic_names: Sequence[str]) -> PrivacyCost:
    """Return an infinite privacy cost for statistics of client data that were used without noise.

    `statistic_names` describes these preprocessing statistics, such as feature means, for the
    privacy report.
    """
    remedy = "dataset.preparation=FILE has no privacy cost if the file holds public statistics"
    description = ", ".join(statistic_names)
    return PrivacyCost(description, inf, _REMEDIES.get(description, remedy))


def list_preprocessing_privacy_costs(sim: Simulation) -> Iterator[PrivacyCost]:
    """Yield the privacy costs of preprocessing statistics and of the loss's class weights.

    Both count only if they were computed from the clients' examples. As they get no noise, their
    epsilon is infinite.
    """
    if sim.clients.learnt:
        yield build_infinite_privacy_cost(sim.clients.learnt)
    loss = sim.objective.loss
    parts = loss.modules() if isinstance(loss, nn.Module) else ()
    if any(getattr(part, "class_weights", None) == "balanced" for part in parts):
        remedy = "loss.class_weights as a list of public numbers has no privacy cost"
        yield PrivacyCost(
            "the number of examples of each class, used as class weights", inf, remedy
        )


def list_copy_privacy_costs(clients: Clients) -> Iterator[PrivacyCost]:
    """Yield a privacy cost if several clients hold one example: the account bounds one of them."""
    distinct = np.count_nonzero(clients.held_mask)
    if clients.sizes.sum() == distinct:
        return
    # An example that occurs twice within one client is covered.
    if sum(len(np.unique(clients.examples(k))) for k in range(len(clients))) > distinct:
        remedy = "a partition and a method without copies, and redundancy=0, have no privacy cost"
        yield PrivacyCost("the copies of a client's examples at other clients", inf, remedy)


def list_tuning_privacy_costs(
    sim: Simulation, is_of_clients: Mapping[str, bool]
) -> Iterator[PrivacyCost]:
    """Yield a privacy cost for each decision that may depend on metrics of the clients' data.

    The decisions are when to stop, which round to keep as the best, and how many local steps to
    take. They use no noise, so their cost on the clients' examples is infinite. `is_of_clients`
    says whether the sets `test` and `validation` hold the clients' examples; a set of unknown
    origin is absent. A repeatable simulation may stop at a target, to measure the cost of it.
    """
    goal = sim.goal
    best = sim.keep_best
    settings_by_column = {} if best is None else {best.column: "checkpoint.best"}
    if goal.ends_run and (has_secret_key(sim) or goal.patience is not None):
        settings_by_column[goal.column] = "goal.metric"
    period = sim.strategy.period
    # A custom period may read metrics without declaring them. This cost serves as a warning.
    if type(period).observe is not Period.observe and period.column is None:
        remedy = (
            "there is no privacy cost if the period reads neither losses nor accuracies of clients"
        )
        yield PrivacyCost(f"the metrics that period={type(period).__name__} reads", None, remedy)
    for column, key in settings_by_column.items():
        name = column.partition("_")[0]
        examples = f"{name} examples"
        if name not in is_of_clients and name != EPSILON:
            remedy = "there is no privacy cost if none of these examples belongs to a client"
            yield PrivacyCost(
                f"the choice of a round by {key}={column}, on the {examples}", None, remedy
            )
        elif is_of_clients.get(name):
            remedy = "examples that no client holds have no privacy cost"
            if key == "goal.metric" and goal.patience is None:
                remedy += ", and a simulation with privacy.seed=0 may stop at a target on any"
            yield PrivacyCost(
                f"the choice of a round by {key}={column}, on {examples} of the clients",
                inf,
                remedy,
            )


def add_privacy_costs(
    sim: Simulation, costs: Iterable[PrivacyCost], assumes_public: bool
) -> Simulation:
    """Return the run with these costs in its account; `assumes_public` drops the unverified."""
    if (account := sim.account) is None:
        return sim
    learnt = [*account.learnt]
    assumed = [*account.facts.get(_ASSUMED_PUBLIC, ())]
    for cost in costs:
        if assumes_public and cost.epsilon is None:
            assumed.append(cost.what)
        else:
            learnt.append(cost)
    facts = {**account.facts, _ASSUMED_PUBLIC: assumed} if assumed else account.facts
    return replace(sim, account=replace(account, learnt=(*learnt,), facts=facts))


def warn_of_privacy_costs(sim: Simulation) -> None:
    """Log a warning for each privacy cost outside the training rounds."""
    account = sim.account
    if account is None or account.noise == 0 or is_awaiting_site_noise_reports(account):
        return
    for cost in account.learnt:
        if cost.epsilon is None:
            log.warning("epsilon does not count %s; %s", cost.what, cost.instead)
        else:
            log.warning(
                "epsilon is %.3g, and %.3g for the rounds alone: it counts %s; %s",
                account.epsilon(sim.rounds),
                account.of_rounds(sim.rounds),
                cost.what,
                cost.instead,
            )
