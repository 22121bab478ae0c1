"""`privacy=example` (DP-SGD): add noise to clipped per-example gradients in each local step.

In a deployment on the sites' own data, each site has its own noise multiplier; see `SiteAccount`.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, cached_property
from math import inf
from typing import Any, ClassVar, NamedTuple

import numpy as np

from fedlocal.objective.steps.private_gradients import PrivateGradients
from fedlocal.rounds.extensions.availability import Availability, get_availability
from fedlocal.rounds.extensions.server_training import ServerTraining
from fedlocal.rounds.privacy.base import (
    RELEASE_DESCRIPTION,
    GaussianNoise,
    PrivateMethod,
    ReleaseCounter,
    is_unmodified_sampler,
)
from fedlocal.rounds.privacy.checks import (
    check_no_gradient_or_loss_readers,
    check_no_stopping_on_client_data,
    check_one_gradient_per_step,
    check_per_example_gradients,
)
from fedlocal.rounds.privacy_accounting import (
    PLD_ACCOUNTANT,
    Account,
    Cohorts,
    EpsilonCurve,
    PoissonCohorts,
    calibrate_noise,
    check_accountant_installed,
    compute_epsilon_curve,
)
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots import Strategy
from fedlocal.slots.mixing import FLTrust
from fedlocal.slots.sampling import Fixed, PoissonSampling, RoundRobin, UniformSampling
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.utils.machine.device import has_float64

# Samplings whose cohorts follow from the round alone, where all clients are available.
PREDICTABLE_SAMPLINGS = UniformSampling, PoissonSampling, RoundRobin, Fixed


@dataclass(frozen=True)
class ExamplePrivacy(GaussianNoise):
    """Example-level differential privacy (DP-SGD), which protects each training example.

    In each local step a client clips the per-example gradients, adds Gaussian noise to their sum,
    and divides by the expected batch size.

    Reference: Abadi et al. 2016. https://arxiv.org/abs/1607.00133

    Attributes:
        clip: Clipping norm C of each example's gradient.
        noise: Noise multiplier: the noise's standard deviation divided by `clip`. None calibrates
            the noise to `epsilon`, or uses 1 without `epsilon`.
        epsilon: Privacy budget of the whole run, as an alternative to `noise`.
        delta: The delta of (epsilon, delta)-DP. It should be far below 1 / number of a client's
            examples.
        rounds: Number of rounds for which the noise is calibrated to `epsilon`; None uses the
            rounds of the run. A run may be extended up to this number.
        seed: A seed for the noise, which makes the run a repeatable simulation: epsilon does not
            hold against anyone who knows it. None draws a secret key.
        assume_public: States that no client's data went into the evaluation sets, initial weights
            and statistics whose origin the run cannot verify, which a budget otherwise refuses.
    """

    def method(
        self, strategy: Strategy, num_clients: int, participation: float, rounds: int
    ) -> PrivateMethod:
        check_accountant_installed()
        check_no_gradient_or_loss_readers(strategy)
        return PrivateMethod(strategy, None)

    def applied(self, sim: Simulation) -> Simulation:
        mixing = sim.strategy.mixing
        public = isinstance(mixing, FLTrust) and mixing.public
        server = None if public else sim.find(ServerTraining)
        if server is not None:
            sim = sim.with_extension(replace(server, is_private=True))
        largest = int(_count_private_examples(sim).max())
        if self.delta >= 1 / largest:
            raise ValueError(
                f"privacy.delta={self.delta:g} is large enough to reveal one of the {largest}"
                " examples of a client; use a delta far below 1 / examples, for example"
                f" {0.1 / largest:.1g}"
            )
        facts = {
            "protected": "an example of a client" + " or of the server" * (server is not None),
            "clip": self.clip,
            "noise_added_by": "clients, in each local step",
            "released": f"all messages of every client, and {RELEASE_DESCRIPTION}",
        }
        # A subclass that changes the mechanism draws its noise from the key of its node.
        if sim.clients.here is not None and type(self).applied is ExamplePrivacy.applied:
            account = _create_site_accountant(self, sim, facts)
        else:
            account = self.account(
                build_dp_sgd_accounting_inputs(sim), sim.strategy, sim.rounds, facts
            )
        private = PrivateGradients(float(self.clip), account.noise, has_float64(sim.start.device))
        return replace(sim, objective=replace(sim.objective, private=private), account=account)

    def check(self, sim: Simulation) -> None:
        check_one_gradient_per_step(sim)
        check_per_example_gradients(sim)
        check_no_stopping_on_client_data(sim)


@dataclass(frozen=True, eq=False)
class LocalBatches(Cohorts):
    """Accounting for DP-SGD, whose local mini-batches are Poisson samples.

    Each of client i's n_i examples joins a batch independently with probability B / n_i.

    Clients share no example, so epsilon is the largest of all clients, each for its own steps.

    Attributes:
        rates: Sampling rate B / n_i, at most 1, of each client for the batch size B, [K].
        taken: Counts the local steps of each client.
        expected_clients: Expected number of clients in a round.
    """

    rates: FloatArray
    taken: ReleaseCounter
    expected_clients: float
    are_known: ClassVar[bool] = True

    def __eq__(self, other: object) -> bool:
        """Override `Cohorts.__eq__`, under which runs with equally many clients are equal."""
        return self is other

    def __hash__(self) -> int:
        return id(self)

    @property
    def relation(self) -> str:
        return "an example of a client is added or removed; how many it has is known"

    @property
    def text(self) -> str:
        low = self.rates.min()
        high = self.rates.max()
        between = f"{low:.3g}" if low == high else f"{low:.3g} to {high:.3g}"
        return f"Poisson, each example in each local step with probability {between}"

    @property
    def expected(self) -> float:
        return self.expected_clients

    @property
    def accountant(self) -> str:
        return PLD_ACCOUNTANT

    def curve(self, noise: float, delta: float) -> EpsilonCurve:
        return lambda rounds: self.epsilon(self.taken.count_after(rounds), noise, delta)

    def epsilon(self, taken: IntArray, noise: float, delta: float) -> float:
        """Return the largest epsilon of the clients after these numbers of steps, [K]."""
        costs = (
            Account(PoissonCohorts(1, rate), noise, delta).epsilon(steps) or 0.0
            for rate, steps in _find_max_epsilon_candidates(self.rates, taken)
        )
        return max(costs, default=0.0)


def _find_max_epsilon_candidates(
    sampling_rates: FloatArray, steps: IntArray
) -> Iterator[tuple[float, int]]:
    """Yield (sampling rate, steps) of the clients that may have the largest DP-SGD epsilon.

    Epsilon grows with a client's example sampling rate and with its number of steps. So only the
    clients on the Pareto front of `sampling_rates` and `steps` need to be evaluated.

    >>> [*_find_max_epsilon_candidates(np.array([0.1, 0.5, 0.2, 0.1]), np.array([9, 3, 3, 8]))]
    [(0.5, 3), (0.1, 9)]
    """
    max_steps = 0
    for client in np.lexsort((-steps, -sampling_rates)):
        if steps[client] > max_steps:
            max_steps = int(steps[client])
            yield float(sampling_rates[client]), max_steps


def build_dp_sgd_accounting_inputs(sim: Simulation) -> LocalBatches:
    """Build the sampling rates and step counts that the DP-SGD accounting needs.

    Clients that were sampled count as if they had taken all of their steps. With varying
    availability or a custom sampling rule, all clients count in every round. A server with private
    examples counts as one more client, which takes part in every round.
    """
    sampling = sim.strategy.sampling
    period = sim.strategy.period
    everyone = np.arange(len(sim.clients))
    sizes = _count_private_examples(sim)
    server = np.arange(len(everyone), len(sizes))
    # The closure must not capture `sim`, which cached accounts would keep in memory.
    participation = sim.participation
    seed = sim.draw_seed
    rates = np.minimum(1.0, (sim.batch_size or sizes.max()) / sizes)
    epochs = np.append(sim.epochs, 1 / rates[server])
    are_cohorts_known = (
        is_unmodified_sampler(sampling, *PREDICTABLE_SAMPLINGS)
        and get_availability(sim) == Availability()
    )

    def count_round_steps(round_index: int) -> tuple[IntArray, IntArray]:
        clients = everyone
        if are_cohorts_known:
            clients = sampling.cohort(len(everyone), participation, seed, round_index)
        clients = np.append(clients, server)
        return clients, period.steps(period.init(), round_index, epochs[clients])

    return LocalBatches(
        num_clients=len(everyone),
        participation=sim.participation,
        rates=rates,
        taken=ReleaseCounter(len(sizes), count_round_steps),
        expected_clients=sim.participation * len(everyone),
    )


def _count_private_examples(sim: Simulation) -> IntArray:
    """Return the number of examples that DP-SGD protects at each client.

    If the server also trains on private examples, their number is appended as a last entry.
    """
    server = sim.find(ServerTraining)
    server_sizes = [len(server.root.x)] if server is not None and server.is_private else []
    return np.append(sim.clients.sizes, server_sizes).astype(np.int64)


def _create_site_accountant(
    privacy: ExamplePrivacy, sim: Simulation, report_entries: dict[str, Any]
) -> SiteAccount:
    """Create the DP-SGD accountant of a deployment whose sites (remote clients) hold the data.

    Each site reports its noise multiplier later, and epsilon is unknown until then.
    `report_entries` are additional entries of the privacy report.

    Raises:
        ValueError: The server also trains on private examples, which this account does not
            cover.
    """
    batches = build_dp_sgd_accounting_inputs(sim)
    noise = 1.0 if privacy.noise is None else privacy.noise
    if len(batches.rates) > len(sim.clients):
        raise ValueError(
            "the account of the sites does not cover the server's examples; give mixing.public=true"
        )
    rounds = privacy.rounds or sim.rounds
    rounds = min(rounds, sim.strategy.rounds or rounds)
    report_entries = report_entries | {
        "noise_added_by": "each site, in each local step, from a key that only the site knows",
        "released": "all training replies of every site, and the model after every round; row"
        " counts and the scores of evaluate.clients are not counted",
    }
    return SiteAccount(
        cohorts=batches,
        noise=noise if privacy.epsilon is None else inf,
        delta=privacy.delta,
        facts=report_entries,
        budget=privacy.epsilon,
        rates=batches.rates,
        planned=batches.taken,
        calibration=None if privacy.epsilon is None else (privacy.epsilon, rounds),
    )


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
