"""Account for privacy loss outside training: preprocessing, class weights, model selection.

`list_preprocessing_privacy_costs` lists the statistics of the clients' examples that were used to
prepare the run, and `list_tuning_privacy_costs` the decisions based on metrics of these examples.
The account adds these privacy costs to that of the rounds.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from math import inf
from typing import TYPE_CHECKING

import numpy as np
from torch import nn

from fedlocal.data.clients.clients import Clients
from fedlocal.data.loaders.flamby_heart import FITTED_STATISTICS as OF_HOSPITALS
from fedlocal.data.loaders.vision.scaling import FITTED_STATISTICS as OF_IMAGES
from fedlocal.rounds.metrics import EPSILON
from fedlocal.rounds.privacy.accounting import PrivacyCost
from fedlocal.rounds.privacy.sites import is_awaiting_site_noise_reports
from fedlocal.slots.period import Period
from fedlocal.utils.run_warnings import get_logger

if TYPE_CHECKING:
    from fedlocal.rounds.simulation import Simulation

log = get_logger(__name__)

# Key in the privacy report.
_ASSUMED_PUBLIC = "assumed_public"
# How to avoid the statistics that `dataset.preparation` does not replace.
_REMEDIES = {
    OF_IMAGES: "dataset.normalize=unit and public constants have no privacy cost",
    OF_HOSPITALS: "dataset=heart_disease has no privacy cost with a public dataset.preparation",
}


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
    take. They use no noise, so their cost on the clients' examples is infinite.

    Args:
        sim: The run.
        is_of_clients: Whether the sets `test` and `validation` hold the clients' examples; a set
            of unknown origin is absent.
    """
    goal = sim.goal
    best = sim.keep_best
    settings_by_column = {} if best is None else {best.column: "checkpoint.best"}
    if goal.ends_run:
        settings_by_column[goal.column] = "goal.metric"
    yield from _list_step_rule_privacy_costs(sim.strategy.period)
    for column, key in settings_by_column.items():
        name = column.partition("_")[0]
        examples = f"{name} examples"
        if name not in is_of_clients and name != EPSILON:
            remedy = "there is no privacy cost if none of these examples belongs to a client"
            yield PrivacyCost(
                f"the choice of a round by {key}={column}, on the {examples}", None, remedy
            )
        elif is_of_clients.get(name):
            remedy = "examples that no client holds have no privacy cost, such as dataset.test=FILE"
            yield PrivacyCost(
                f"the choice of a round by {key}={column}, on {examples} of the clients",
                inf,
                remedy,
            )


def _list_step_rule_privacy_costs(period: Period) -> Iterator[PrivacyCost]:
    """Yield a privacy cost if the rule for the number of local steps may read client metrics.

    This is so for a custom `Period` that overrides `observe` without declaring the metric that it
    reads. The cost has no epsilon, and serves as a warning.
    """
    if type(period).observe is not Period.observe and period.column is None:
        remedy = (
            "there is no privacy cost if the period reads neither losses nor accuracies of clients"
        )
        yield PrivacyCost(f"the metrics that period={type(period).__name__} reads", None, remedy)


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
