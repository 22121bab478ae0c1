"""Complete a run's privacy account with the noise that its sites have reported."""

import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import inf
from typing import Any

from omegaconf import DictConfig

from fedlocal.config.errors import ConfigError, instantiate_group
from fedlocal.data.tables.public_file import read_public
from fedlocal.flower.handshake import Greeting
from fedlocal.flower.noise_reports import read_noise_report
from fedlocal.flower.sites import Site
from fedlocal.rounds.metrics import EPSILON
from fedlocal.rounds.privacy.accounting import PrivacyCost
from fedlocal.rounds.privacy.budget import within_budget
from fedlocal.rounds.privacy.leakage import add_privacy_costs, say_learnt
from fedlocal.rounds.privacy.sites import SiteAccount
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.escaping import visible

log = logging.getLogger(__name__)


def adopt_site_noise(sim: Simulation, cfg: DictConfig, sites: Sequence[Site]) -> Simulation:
    """Return the run with each site's noise, and without the rounds beyond a goal on epsilon."""
    account = sim.account
    assert isinstance(account, SiteAccount)
    try:
        # The stored sites of a run that version 0.5 began have no report.
        noises = [
            (site.name, read_noise_report(site.outline)[0] or account.calibrate(client))
            for client, site in enumerate(sites)
        ]
        largest = max(one.noise for _, one in noises)
        sim = replace(sim, account=replace(account, sites=noises, noise=largest))
        if cfg.goal.metric == EPSILON:
            sim = within_budget(replace(sim, goal=instantiate_group("goal", cfg.goal)))
    except ValueError as error:
        raise ConfigError(str(error)) from error
    given = cfg.dataset.get("preparation")
    if given and not cfg.dataset.learnt and read_public(given).learnt:
        # A site recognizes the statistics of its own table only by the file's name.
        advice = "there is no privacy cost if they come from the rows of other people"
        cost = PrivacyCost("the statistics in dataset.preparation", None, advice)
        sim = add_privacy_costs(sim, [cost])
    say_learnt(sim)
    return sim


def check_site_budgets(
    sim: Simulation, greetings: Mapping[int, Greeting], done: int
) -> dict[int, float]:
    """Return the steps that each site's budget allows, and warn if they will end the run.

    Raises:
        ConfigError: The run cannot have a single round.
    """
    assert isinstance(sim.account, SiteAccount)
    first, before, end = map(sim.account.planned.after, (1, done, sim.rounds))
    budgets = {p: read_noise_report(one.machine.outline)[1] for p, one in greetings.items()}
    for client, greeting in sorted(greetings.items()):
        left, noise = budgets[client]
        if left >= (needed := end[client] - before[client]):
            continue
        found = f"the budget of site {greeting.name} covers {left:.0f} of the {needed} steps ahead"
        advice = f"a run with privacy.noise={noise:g} or more would fit it"
        advice = advice if noise < inf else "it is too small for this run at any noise"
        if done == 0 and left < first[client]:
            raise ConfigError(f"{found}, which is less than a round; {advice}")
        log.warning("%s, so the run will end early; %s", found, advice)
    return {client: budget.steps for client, budget in budgets.items()}


def print_epsilons(report: Mapping[str, Any]) -> None:
    """Print each site's epsilon in a privacy report, if it has any."""
    sites = [one for one in report.get("sites", ()) if one["epsilon"] is not None]
    if each := ", ".join(f"{one['name']} {float(one['epsilon']):.3g}" for one in sites):
        print(visible(f"epsilon of this run at delta {report['delta']:g}: {each}"), flush=True)
