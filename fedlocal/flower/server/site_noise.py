"""Complete a run's privacy account with the noise that its sites have reported."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import inf
from typing import Any

import numpy as np
from omegaconf import DictConfig

from fedlocal.config.errors import ConfigError, instantiate_group
from fedlocal.flower.handshake import HandshakeReply
from fedlocal.flower.noise_reports import MAX_NOISE_FACTOR, read_dp_settings_from_summary
from fedlocal.flower.sites import Site
from fedlocal.rounds.metrics import EPSILON
from fedlocal.rounds.privacy.budget import check_privacy_budget, limit_rounds_to_privacy_budget
from fedlocal.rounds.privacy.leakage import warn_of_privacy_costs
from fedlocal.rounds.privacy.sites import SiteAccount, SiteNoise
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.run_warnings import get_logger
from fedlocal.utils.text import escape_control_characters

log = get_logger(__name__)


def account_for_site_dp_noise(
    sim: Simulation, cfg: DictConfig, sites: Sequence[Site]
) -> Simulation:
    """Return the simulation with each site's reported DP-SGD noise in its privacy accounting.

    If the run's goal is an epsilon, its rounds are limited to those that stay within it. Costs
    outside the rounds are then refused, or get a warning.
    """
    account = sim.account
    assert isinstance(account, SiteAccount)
    noises = [(site.name, _read_reported_noise(site)) for site in sites]
    try:
        largest = max(one.noise for _, one in noises)
        sim = replace(sim, account=replace(account, sites=noises, noise=largest))
        if cfg.goal.metric == EPSILON:
            sim = limit_rounds_to_privacy_budget(
                replace(sim, goal=instantiate_group("goal", cfg.goal))
            )
        check_privacy_budget(sim, account.budget)
    except ValueError as error:
        raise ConfigError(str(error)) from error
    warn_of_privacy_costs(sim)
    return sim


def _read_reported_noise(site: Site) -> SiteNoise:
    """Return the noise that a site has reported; raise ConfigError if there is no report."""
    if (noise := read_dp_settings_from_summary(site.outline)[0]) is None:
        raise ConfigError(f"site {site.name} has not reported its noise, so epsilon is unknown")
    return noise


def check_site_privacy_budgets(
    sim: Simulation, handshakes: Mapping[int, HandshakeReply], rounds_done: int
) -> dict[int, float]:
    """Check that each site's privacy budget covers the remaining rounds, and warn if it does not.

    Args:
        sim: The run.
        handshakes: The sites' handshake replies, which report their budgets, by partition id.
        rounds_done: The number of completed rounds.

    Returns:
        The number of DP-SGD steps left at each site that has a budget, by partition id.

    Raises:
        ConfigError: A budget does not even cover the first round of a new run.
    """
    assert isinstance(sim.account, SiteAccount)
    first_steps = sim.account.planned.count_after(1)
    past_steps = sim.account.planned.count_after(rounds_done)
    total_steps = sim.account.planned.count_after(sim.rounds)
    covered = dict[int, float]()
    for client, greeting in sorted(handshakes.items()):
        if (budget := read_dp_settings_from_summary(greeting.machine.outline)[1]) is None:
            continue
        site = sim.account.sites[client][1]
        left = covered[client] = budget.count_steps(*site)
        if left >= (needed := total_steps[client] - past_steps[client]):
            continue
        problem = f"the budget of site {greeting.name} covers {left} of the {needed} steps ahead"
        advice = _format_noise_multiplier_hint(
            budget.find_min_noise(site.rate, int(total_steps[client]))
        )
        if rounds_done == 0 and left < first_steps[client]:
            raise ConfigError(f"{problem}, which is less than a round; {advice}")
        log.warning("%s, so the run will end early; %s", problem, advice)
    return covered


def fit_noise_to_budgets(sim: Simulation, sites: Sequence[Site]) -> dict[int, float]:
    """Return increased DP noise multipliers with which a new run fits the sites' privacy budgets.

    The result is keyed by partition id, and omits sites whose budgets cover the planned noise. It
    is empty unless the noise was calibrated from `privacy.epsilon`.

    Raises:
        ConfigError: The noise would differ too much from what `privacy.epsilon` asks for.
    """
    account = sim.account
    noises = dict[int, float]()
    assert isinstance(account, SiteAccount)
    budgets = {
        k: left
        for k, one in enumerate(sites)
        if (left := read_dp_settings_from_summary(one.outline)[1])
    }
    if account.calibration is None or not budgets:
        return noises
    totals = np.array([account.planned.count_after(n) for n in range(sim.rounds + 1)])
    # Any one round may be repeated.
    steps = totals[-1] + np.diff(totals, axis=0).max(0, initial=0)
    for client, budget in budgets.items():
        planned = account.sites[client][1]
        if budget.count_steps(*planned) < steps[client]:
            noises[client] = budget.find_min_noise(planned.rate, int(steps[client]))
    for client, noise in noises.items():
        name, planned = account.sites[client]
        if noise > MAX_NOISE_FACTOR * planned.noise:
            raise ConfigError(
                f"the budget of site {name} does not cover this run, even at {MAX_NOISE_FACTOR}"
                f" times the noise {planned.noise:.3g} of"
                f" privacy.epsilon={account.calibration[0]:g}, and"
                f" nothing was charged; {_format_noise_multiplier_hint(max(noises.values()))}"
            )
    return noises


def replace_noise_multipliers(
    account: SiteAccount, noise_multipliers: Mapping[int, float]
) -> SiteAccount:
    """Return the privacy account with these noise multipliers, which are given by partition id."""
    sites = [
        (name, one._replace(noise=noise_multipliers.get(k, one.noise)))
        for k, (name, one) in enumerate(account.sites)
    ]
    return replace(account, sites=sites, noise=max(one.noise for _, one in sites))


def _format_noise_multiplier_hint(min_noise_multiplier: float) -> str:
    """Return a hint for a message on which `privacy.noise` would fit a site's privacy budget.

    `min_noise_multiplier` is the smallest DP noise multiplier that fits, or infinity if none does.
    """
    if min_noise_multiplier == inf:
        return "it is too small for this run at any privacy.noise"
    return f"a run with privacy.noise={min_noise_multiplier:g} or more would fit it"


def print_epsilons(report: Mapping[str, Any]) -> None:
    """Print one line with the DP epsilon that each site has spent; nothing if none is reported."""
    sites = [site for site in report.get("sites", ()) if site["epsilon"] is not None]
    if epsilons := ", ".join(f"{site['name']} {float(site['epsilon']):.3g}" for site in sites):
        print(
            escape_control_characters(
                f"epsilon of this run at delta {report['delta']:g}: {epsilons}"
            ),
            flush=True,
        )
