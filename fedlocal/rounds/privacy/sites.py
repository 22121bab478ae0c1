"""The account of DP-SGD on the sites' own data, where each site has its own noise multiplier."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, cached_property
from math import inf
from typing import Any, NamedTuple

from fedlocal.rounds.privacy.accounting import (
    Account,
    EpsilonCurve,
    PoissonCohorts,
    calibrate_noise,
    compute_epsilon_curve,
)
from fedlocal.rounds.privacy.base import ReleaseCounter
from fedlocal.utils.arrays import FloatArray, IntArray


class SiteNoise(NamedTuple):
    """The DP-SGD parameters of one site (a remote client with its own data).

    Attributes:
        noise: Noise multiplier: the noise's standard deviation divided by the clipping norm.
        rate: Probability with which each example joins a mini-batch.
    """

    noise: float
    rate: float


@dataclass(eq=False)
class RequestedSteps:
    """The DP-SGD steps that the server has requested from each site (remote client) so far.

    A repeated request counts again, because the site draws new noise and so spends more privacy.

    Attributes:
        steps: Number of local steps at each site, [K].
        last_round: Last round for which a request was sent.
    """

    steps: IntArray
    last_round: int = 0


@dataclass(frozen=True, eq=False, kw_only=True)
class SiteAccount(Account):
    """DP-SGD accounting with a noise multiplier per site; epsilon is the maximum over sites.

    A site is a remote client that holds its own data and adds the noise itself.

    Attributes:
        rates: Probability that an example joins a mini-batch at each site, [K], computed from the
            dataset sizes that this process knows.
        planned: Counts each site's local steps, assuming that no request is repeated.
        calibration: The target epsilon and number of rounds from which each site derives its noise
            multiplier; None if all sites use `noise`.
        sites: Name and reported noise of each site, in client order; empty until sites have
            reported.
        requested: The steps actually requested so far. If set, epsilon is computed from these steps
            instead of from the number of rounds.
    """

    rates: FloatArray
    planned: ReleaseCounter
    calibration: tuple[float, int] | None = None
    sites: Sequence[tuple[str, SiteNoise]] = ()
    requested: RequestedSteps | None = None

    def calibrate(self, client: int) -> SiteNoise:
        """Return a site's sampling rate and noise, calibrated to the target epsilon, if any."""
        rate = float(self.rates[client])
        if self.calibration is None:
            return SiteNoise(float(self.noise), rate)
        epsilon, rounds = self.calibration
        steps = max(1, int(self.planned.count_after(rounds)[client]))
        return SiteNoise(calibrate_noise(epsilon, PoissonCohorts(1, rate), self.delta, steps), rate)

    def compute_epsilons(self, steps: IntArray) -> list[float]:
        """Return each site's epsilon after its number of steps [K]."""
        each = zip(self.sites, steps.tolist(), strict=True)
        return [
            float(self._epsilon_curves(site)(count)) if count else 0.0 for (_, site), count in each
        ]

    def of_rounds(self, rounds: int) -> float | None:
        if self.noise == 0:
            return None
        return max(self.compute_epsilons(self._count_steps(rounds))) if self.sites else inf

    def report(self, rounds: int) -> dict[str, Any]:
        return super().report(rounds) | {"sites": self._report_sites(rounds) if self.sites else []}

    def _report_sites(self, rounds: int) -> list[Mapping[str, Any]]:
        """Return each site's name, noise, sampling rate, steps and epsilon, for the report."""
        steps = self._count_steps(rounds)
        extra_epsilon = sum(one.epsilon or 0 for one in self.learnt)
        per_site = zip(self.sites, steps.tolist(), self.compute_epsilons(steps), strict=True)
        return [
            {
                "name": name,
                "noise": noise,
                "sampling_rate": rate,
                "steps": count,
                "epsilon": epsilon + extra_epsilon if noise else None,
            }
            for (name, (noise, rate)), count, epsilon in per_site
        ]

    def _count_steps(self, rounds: int) -> IntArray:
        """Return each site's local steps, [K]: the requested steps if known, else the planned."""
        return self.planned.count_after(rounds) if self.requested is None else self.requested.steps

    @cached_property
    def _epsilon_curves(self) -> Callable[[SiteNoise], EpsilonCurve]:
        """A cached function from a site's noise to its epsilon as a function of steps."""

        # The shared cache may be too small for all sites.
        @cache
        def find_curve(site: SiteNoise) -> EpsilonCurve:
            if site.noise == 0:
                return lambda steps: inf
            sampling = PoissonCohorts(1, site.rate)
            return cache(compute_epsilon_curve(sampling, site.noise, self.delta))

        return find_curve


def is_awaiting_site_noise_reports(account: Account | None) -> bool:
    """Return whether epsilon is unknown because remote clients have yet to report their noise."""
    return isinstance(account, SiteAccount) and not account.sites
