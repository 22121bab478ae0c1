"""Account for the privacy of a run whose sites add DP-SGD noise themselves.

The account takes the noise that the sites have reported, and the steps that the server requests of
each site, which a file in the run's folder counts. A site answers every request with new noise, so
repeated and lost requests also cost privacy.
"""

import json
from bisect import bisect_left
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import inf
from pathlib import Path
from typing import Any

import numpy as np
from omegaconf import DictConfig

from fedlocal.flower.protocol.handshake import (
    MAX_NOISE_FACTOR,
    HandshakeReply,
    read_dp_settings_from_summary,
)
from fedlocal.flower.protocol.refusals import BudgetSpent
from fedlocal.flower.protocol.sites import Site
from fedlocal.migrations import FORMAT, read_stored
from fedlocal.report.runs import read_rows
from fedlocal.rounds.metrics import EPSILON
from fedlocal.rounds.privacy.budget import (
    check_privacy_budget,
    limit_rounds_to_privacy_budget,
    warn_of_privacy_costs,
)
from fedlocal.rounds.privacy.example import RequestedSteps, SiteAccount
from fedlocal.rounds.progress import Progress
from fedlocal.rounds.run_state import RoundPlan
from fedlocal.rounds.simulation import Simulation
from fedlocal.settings.errors import ConfigError
from fedlocal.settings.targets import instantiate_group
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.files.reading import wrap_parse_errors
from fedlocal.utils.files.run_layout import REQUESTED_STEPS, SUMMARY
from fedlocal.utils.files.writing import write_atomically
from fedlocal.utils.run_warnings import get_logger
from fedlocal.utils.text import escape_control_characters

log = get_logger(__name__)

# Times that a site may compute one round before the run gives up.
MAX_ATTEMPTS = 5
# Key in the file's `facts`, which the privacy report shows.
ENDED_BY_KEY = "ended_by"


def account_for_site_dp_noise(
    sim: Simulation, cfg: DictConfig, sites: Sequence[Site]
) -> Simulation:
    """Return the simulation with each site's reported DP-SGD noise in its privacy accounting.

    If the run's goal is an epsilon, its rounds are limited to those that stay within it. Costs
    outside the rounds are then refused, or get a warning.
    """
    account = sim.account
    assert isinstance(account, SiteAccount)
    noises = []
    for site in sites:
        if (noise := read_dp_settings_from_summary(site.outline)[0]) is None:
            raise ConfigError(f"site {site.name} has not reported its noise, so epsilon is unknown")
        noises.append((site.name, noise))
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


def check_site_privacy_budgets(
    sim: Simulation, handshakes: Mapping[int, HandshakeReply], rounds_done: int
) -> dict[int, float]:
    """Check that each site's privacy budget covers the remaining rounds, and warn if it does not.

    The sites report their budgets in their `handshakes`, which are keyed by partition id.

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
        line = f"epsilon of this run at delta {report['delta']:g}: {epsilons}"
        print(escape_control_characters(line), flush=True)


@dataclass(eq=False)
class StepRecord:
    """Persistent count of the DP-SGD steps requested of each site, for privacy accounting.

    Attributes:
        sim: The run as it was planned.
        path: The record's file.
        facts: Extra entries for the run's privacy report, such as why it ended early.
        steps_left: The steps that each site's own privacy budget still allows, by partition id.
        noises: The noise multipliers that were increased to fit a site's budget, by partition id.
    """

    sim: Simulation
    path: Path
    facts: dict[str, object] = field(default_factory=dict)
    steps_left: dict[int, float] = field(default_factory=dict)
    noises: dict[int, float] = field(default_factory=dict)

    def __post_init__(self) -> None:
        account = self.sim.account
        assert isinstance(account, SiteAccount)
        self._account = account
        self._attempts = Counter[tuple[int, int]]()
        self._requested = RequestedSteps(np.zeros(len(account.sites), np.int64))
        # A run that was made longer exceeds its budget by the user's choice.
        planned = account.budget and account.of_rounds(self.sim.rounds)
        self._max_epsilon = max(account.budget or inf, planned or 0.0)

    def load(self) -> None:
        """Load the step counts and noise multipliers; raise FileRefused for a damaged file."""
        with wrap_parse_errors(self.path, "the requested steps of a private run"):
            content = read_stored("requested_steps", self.path)
            steps = np.array(content["steps"], np.int64).reshape(len(self._account.sites))
            self._requested = RequestedSteps(steps, int(content["last_round"]))
            self.facts = dict(content["facts"])
            self.noises = {int(k): float(one) for k, one in content["noises"].items()}

    def set_noise_multipliers(self, sites: Sequence[Site]) -> None:
        """Apply the sites' noise multipliers to the privacy account.

        They are fitted to the sites' budgets only before the run's first request.
        """
        if not self._requested.steps.any():
            self.noises = fit_noise_to_budgets(self.sim, sites)
            for client, noise in self.noises.items():
                name, calibrated = self._account.sites[client]
                log.warning(
                    "site %s adds noise %g in place of %.3g, so that the run fits its budget",
                    name,
                    noise,
                    calibrated.noise,
                )
        noises = [
            (name, one._replace(noise=self.noises.get(k, one.noise)))
            for k, (name, one) in enumerate(self._account.sites)
        ]
        largest = max(one.noise for _, one in noises)
        self._account = replace(self._account, sites=noises, noise=largest)

    def apply(self, done: int) -> Simulation:
        """Return the simulation whose privacy account reports the recorded steps.

        Its rounds are limited to the `done` completed ones and those that the budget still covers.
        """
        planned = self._account.planned
        remaining = range(done + 1, self.sim.rounds + 1)
        extra = self._requested.steps - planned.count_after(done)
        count = bisect_left(
            remaining, True, key=lambda n: self._exceeds_budget(extra + planned.count_after(n))
        )
        facts = {**self._account.facts, **self.facts}
        account = replace(self._account, requested=self._requested, facts=facts)
        rounds = done if ENDED_BY_KEY in facts else min(done + count, self.sim.rounds)
        return replace(self.sim, account=account, rounds=rounds)

    def find_exhausted_site(self, plans: Mapping[int, RoundPlan]) -> int | None:
        """Return the partition of a site whose budget is not expected to cover its request."""
        return next((p for p in plans if plans[p].steps.sum() > self.steps_left.get(p, inf)), None)

    def charge(self, plans: Mapping[int, RoundPlan]) -> None:
        """Record the steps of requests, by partition, before they are sent.

        Raises:
            BudgetSpent: They would exceed the run's own budget.
            ConfigError: The round keeps failing.
        """
        steps = self._count_steps(plans)
        index = next(iter(plans.values())).round_index
        if self._exceeds_budget(self._requested.steps + steps):
            raise BudgetSpent("repeated requests have used up the run's privacy budget")
        if any(self._attempts[index, p] >= MAX_ATTEMPTS for p in plans if steps[p]):
            raise ConfigError(
                f"round {index + 1} has failed {MAX_ATTEMPTS} times, and every attempt costs"
                " privacy; remove the cause in the warnings above, then repeat the command"
            )
        self._attempts.update((index, partition) for partition in plans)
        self.steps_left = {p: left - steps[p] for p, left in self.steps_left.items()}
        self._requested.steps += steps
        self._requested.last_round = max(self._requested.last_round, index + 1)
        self.save()

    def refund(self, plans: Mapping[int, RoundPlan]) -> None:
        """Take back the steps of requests that their sites have refused to compute."""
        if plans:
            self._attempts.subtract((plan.round_index, p) for p, plan in plans.items())
            steps = self._count_steps(plans)
            self.steps_left = {p: left + steps[p] for p, left in self.steps_left.items()}
            self._requested.steps -= steps
            self.save()

    def end(self, reason: str) -> None:
        """Record that the run has no further round."""
        self.facts[ENDED_BY_KEY] = reason
        self.save()

    def _exceeds_budget(self, steps: IntArray) -> bool:
        """Return whether these steps per site would exceed the run's epsilon limit."""
        return (
            self._max_epsilon < inf
            and max(self._account.compute_epsilons(steps)) > self._max_epsilon
        )

    def _count_steps(self, plans: Mapping[int, RoundPlan]) -> IntArray:
        """Return the number of local steps that the plans request of each site, [W]."""
        steps = np.zeros_like(self._requested.steps)
        for plan in plans.values():
            steps[plan.members] += plan.steps
        return steps

    def save(self) -> None:
        """Write the step counts and noise multipliers to the record's file."""
        steps = self._requested.steps.tolist()
        last = self._requested.last_round
        content = {"format": FORMAT, "steps": steps, "last_round": last, "facts": self.facts}
        write_atomically(self.path, json.dumps(content | {"noises": self.noises}) + "\n")


def open_dp_step_record(
    sim: Simulation,
    sites: Sequence[Site],
    folder: Path,
    progress: Progress | None,
    was_attempted: bool,
) -> tuple[StepRecord, Simulation]:
    """Load or create the file that counts the DP-SGD steps requested of each site.

    `sim` is the run as it was planned, and `progress` that of its checkpoint, if it has one.
    `was_attempted` says whether an earlier command has started the same run in the folder.

    Returns:
        The record, and a simulation whose privacy accounting uses these counts and whose rounds are
        limited to the remaining budget.

    Raises:
        ConfigError: The run has begun, and its record is missing.
    """
    record = StepRecord(sim, folder / REQUESTED_STEPS)
    rounds_done = 0 if progress is None else len(progress.history)
    if (folder / SUMMARY).exists():
        rounds_done = len(read_rows(folder))
    if not (was_attempted or rounds_done):
        record.save()
    elif record.path.exists():
        record.load()
    else:
        raise ConfigError(
            f"{record.path} is missing, and epsilon is unknown without it; restore it"
        )
    record.set_noise_multipliers(sites)
    return record, record.apply(rounds_done)
