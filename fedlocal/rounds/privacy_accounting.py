"""Privacy accounting: compute epsilon after a number of rounds with `dp-accounting`.

Each `Cohorts` class is one assumption about what an observer knows of the cohorts. Its neighboring
datasets differ by a client that is added or removed, replaced, or zeroed out. Replacing a client
has sensitivity 2 C instead of C, so epsilons under different neighboring relations cannot be
compared.
"""

from abc import ABC, abstractmethod
from bisect import bisect_left
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache, reduce
from importlib.metadata import version
from math import ceil, exp, floor, isfinite, log, log10, sqrt
from typing import Any, ClassVar, NamedTuple

# Discretization interval of a round's privacy loss, for a noise multiplier of 1. Results are
# upper bounds, and differ from those of a ten times finer interval in the fourth or fifth digit.
LOSS_DISCRETIZATION = 1e-3
# Below this noise, whose epsilons have five digits and more, the losses overflow.
MIN_PLD_NOISE = 3e-3
# Epsilon as a function of the number of rounds.
EpsilonCurve = Callable[[int], float]

ADD_OR_REMOVE_RELATION = "a client's whole data are added or removed"
REPLACE_RELATION = "a client's whole data are replaced by others"
ZERO_OUT_RELATION = "a client's whole data are replaced by none, and its invitations stay"

PLD_ACCOUNTANT = "privacy loss distributions"
RDP_ACCOUNTANT = (
    "Renyi DP, or the exact epsilon without amplification by sampling if that is smaller"
)
EXACT_ACCOUNTANT = "exact for the Gaussian mechanism"
# Search range of the noise multiplier: less noise protects nobody, and more drowns every model.
MIN_NOISE = 1 / 32
MAX_NOISE = 4.0**5
NOISE_DIGITS = 4


@dataclass(frozen=True)
class Cohorts(ABC):
    """Base class of the assumptions on client sampling under which DP's epsilon is computed.

    A subclass states how each round's clients (its cohort) are sampled and whether an observer
    knows them, and computes epsilon with the privacy accountant that fits.

    Attributes:
        num_clients: K, number of clients of the run.
        participation: q, fraction of the clients that is sampled in a round.
    """

    num_clients: int
    participation: float
    # True if epsilon holds against an observer who knows the cohorts.
    are_known: ClassVar[bool] = False

    @property
    @abstractmethod
    def relation(self) -> str:
        """Description of the neighboring relation: how two neighboring datasets differ."""

    @property
    @abstractmethod
    def text(self) -> str:
        """Description of the sampling scheme, for the privacy report."""

    @property
    def expected(self) -> float:
        """Expected number of clients in a round."""
        return self.participation * self.num_clients

    @property
    def accountant(self) -> str:
        """Description of the accounting technique, for the privacy report."""
        return EXACT_ACCOUNTANT

    @abstractmethod
    def curve(self, noise: float, delta: float) -> EpsilonCurve:
        """Return epsilon as a function of the number of rounds, for a noise multiplier > 0."""


@dataclass(frozen=True)
class PoissonCohorts(Cohorts):
    """Accounting for Poisson sampling: each client joins a round with probability q.

    Attributes:
        bound: Maximum cohort size; None for no limit.
    """

    bound: int | None = None

    @property
    def relation(self) -> str:
        return ADD_OR_REMOVE_RELATION

    @property
    def text(self) -> str:
        bound = "" if self.bound is None else f", at most {self.bound}"
        return f"Poisson, each client with probability {self.participation:g}{bound}"

    @property
    def accountant(self) -> str:
        return EXACT_ACCOUNTANT if self._has_full_participation else PLD_ACCOUNTANT

    @property
    def _has_full_participation(self) -> bool:
        """True if every client takes part in every round."""
        return self.participation == 1 and self._max_cohort_size is None

    @property
    def _max_cohort_size(self) -> int | None:
        """The maximum cohort size, if a cohort could otherwise exceed it."""
        return self.bound if (self.bound or self.num_clients) < self.num_clients else None

    def curve(self, noise: float, delta: float) -> EpsilonCurve:
        # In a full cohort a client takes the place of another one, which moves the sum by 2 C.
        unsampled = _build_unamplified_epsilon_curve(
            noise if self._max_cohort_size is None else noise / 2, delta
        )
        if self._has_full_participation or noise < MIN_PLD_NOISE:
            return unsampled
        from dp_accounting.pld import privacy_loss_distribution as losses

        step = LOSS_DISCRETIZATION * max(1.0, noise**-2)
        if self._max_cohort_size is not None:
            round_loss = losses.from_truncated_subsampled_gaussian_mechanism(
                dataset_size=self.num_clients,
                sampling_probability=self.participation,
                truncated_batch_size=self._max_cohort_size,
                noise_multiplier=noise,
                value_discretization_interval=step,
            )
        else:
            round_loss = losses.from_gaussian_mechanism(
                noise, sampling_prob=self.participation, value_discretization_interval=step
            )
        composed = _build_privacy_loss_composer(round_loss)
        return lambda rounds: min(composed(rounds).get_epsilon_for_delta(delta), unsampled(rounds))


@dataclass(frozen=True)
class CohortsOfOneSize(Cohorts):
    """Base class of the sampling assumptions in which every cohort has `size` clients."""

    size: int = 1

    @property
    def expected(self) -> float:
        return float(self.size)


@dataclass(frozen=True)
class FixedSizeCohorts(CohortsOfOneSize):
    """Accounting for uniform sampling of `size` clients without replacement.

    Replacing one client changes the sum by up to twice the clipping norm.
    """

    @property
    def relation(self) -> str:
        return REPLACE_RELATION

    @property
    def text(self) -> str:
        return f"{self.size} of {self.num_clients} clients without replacement"

    @property
    def accountant(self) -> str:
        return EXACT_ACCOUNTANT if self.size == self.num_clients else RDP_ACCOUNTANT

    def curve(self, noise: float, delta: float) -> EpsilonCurve:
        unsampled = _build_unamplified_epsilon_curve(noise / 2, delta)
        if self.size == self.num_clients:
            return unsampled
        from dp_accounting import (
            GaussianDpEvent,
            NeighboringRelation,
            SampledWithoutReplacementDpEvent,
            rdp,
        )

        accountant = rdp.RdpAccountant(neighboring_relation=NeighboringRelation.REPLACE_ONE)
        # This accountant takes the sensitivity as C, so half the noise stands for 2 C.
        release = GaussianDpEvent(noise / 2)
        accountant.compose(SampledWithoutReplacementDpEvent(self.num_clients, self.size, release))
        orders = accountant.orders.tolist()
        round_rdp = accountant.rdp
        # Its bound for subsets of nearly all clients is above that of a client in every round.
        return lambda rounds: min(
            rdp.compute_epsilon(orders, (rounds * round_rdp).tolist(), delta)[0], unsampled(rounds)
        )


@dataclass(frozen=True)
class KnownCohorts(CohortsOfOneSize):
    """Privacy accounting that assumes an observer knows which clients take part in each round.

    There is then no privacy amplification by sampling.

    Attributes:
        name: Class name of the sampling rule, for the privacy report.
    """

    name: str = ""
    are_known: ClassVar[bool] = True

    @property
    def relation(self) -> str:
        return ZERO_OUT_RELATION

    @property
    def text(self) -> str:
        return f"{self.name}, with public cohorts (no amplification by sampling)"

    def curve(self, noise: float, delta: float) -> EpsilonCurve:
        return _build_unamplified_epsilon_curve(noise, delta)


class PrivacyCost(NamedTuple):
    """A privacy cost outside training: something that a run learns from the clients' examples.

    Attributes:
        what: Short description of the released information.
        epsilon: The cost; infinite for a release without noise, None if the run cannot tell
            whether the information comes from the clients, and does not count it.
        instead: Advice on an alternative without privacy cost.
        delta: The amount that is added to the account's delta.
    """

    what: str
    epsilon: float | None
    instead: str
    delta: float = 0.0


@dataclass(frozen=True)
class Account:
    """The differential privacy accountant of a run, which gives epsilon after any number of rounds.

    Attributes:
        cohorts: The assumptions on how clients or examples are sampled.
        noise: Noise multiplier z: the noise's standard deviation divided by the clipping norm.
        delta: The delta of (epsilon, delta)-DP.
        facts: Additional entries of the privacy report, by name.
        learnt: Privacy costs outside the training rounds, such as those of preprocessing
            statistics.
        budget: Epsilon that the user allows for the rounds alone; None for no limit.
    """

    cohorts: Cohorts
    noise: float
    delta: float
    facts: Mapping[str, Any] = field(default_factory=dict)
    learnt: tuple[PrivacyCost, ...] = ()
    budget: float | None = None

    def epsilon(self, rounds: int) -> float | None:
        """Return the total epsilon after this number of rounds; None without noise."""
        spent = self.of_rounds(rounds)
        return None if spent is None else spent + sum(self._extra_epsilons)

    def of_rounds(self, rounds: int) -> float | None:
        """Return the epsilon of the training rounds alone; None (no guarantee) without noise."""
        if self.noise == 0:
            return None
        return _compute_epsilon(self.cohorts, self.noise, self.delta, rounds) if rounds else 0.0

    def rounds_within(self, epsilon: float, most: int) -> int:
        """Return the largest number of rounds, at most `most`, that costs no more than epsilon.

        An infinite privacy cost is left out, as it would allow no round.
        """
        if self.noise == 0:
            return 0
        left = self.left_for_rounds(epsilon)
        return bisect_left(range(1, most + 1), True, key=lambda n: (self.of_rounds(n) or 0) > left)

    def left_for_rounds(self, epsilon: float) -> float:
        """Return epsilon minus the finite privacy costs incurred outside the training rounds."""
        return epsilon - sum(filter(isfinite, self._extra_epsilons))

    @property
    def _extra_epsilons(self) -> list[float]:
        """The epsilons of the counted privacy costs outside the training rounds."""
        return [part.epsilon for part in self.learnt if part.epsilon is not None]

    def report(self, rounds: int) -> dict[str, Any]:
        """Return the privacy report after this number of rounds: the guarantee and assumptions."""
        rounds_per_client = rounds * self.cohorts.expected / self.cohorts.num_clients
        return {
            **self.facts,
            "epsilon": self.epsilon(rounds),
            "epsilon_of_rounds": self.of_rounds(rounds),
            "delta": self.delta + sum(part.delta for part in self.learnt),
            "also_learnt": [part._asdict() for part in self.learnt],
            "neighbours": self.cohorts.relation,
            "accountant": f"dp-accounting {version('dp-accounting')}, {self.cohorts.accountant}",
            "sampling": self.cohorts.text,
            "clients": self.cohorts.num_clients,
            "expected_clients_in_a_round": self.cohorts.expected,
            "expected_rounds_of_a_client": rounds_per_client,
            "rounds": rounds,
            "noise": self.noise,
        }


@lru_cache(maxsize=4096)
def _compute_epsilon(cohorts: Cohorts, noise_multiplier: float, delta: float, rounds: int) -> float:
    """Return epsilon after `rounds` rounds with `noise_multiplier`, with caching."""
    return float(compute_epsilon_curve(cohorts, noise_multiplier, delta)(rounds))


@lru_cache(maxsize=16)
def compute_epsilon_curve(cohorts: Cohorts, noise_multiplier: float, delta: float) -> EpsilonCurve:
    """Return a function from the number of rounds to epsilon, for `noise_multiplier`.

    `cohorts` states how clients are sampled. The function is cached, since building it takes about
    a second, and calling it milliseconds.
    """
    return cohorts.curve(noise_multiplier, delta)


def _build_privacy_loss_composer(round_distribution: Any) -> Callable[[int], Any]:
    """Return a function from a number of rounds to their composed privacy loss distribution.

    `round_distribution` is the dp-accounting distribution of one round. The function reuses the
    compositions of 1, 2, 4, ... rounds, which is several times as fast as `self_compose` where a
    run asks for many numbers of rounds.
    """
    powers = [round_distribution]

    def compose(rounds: int) -> Any:
        while len(powers) < rounds.bit_length():
            powers.append(powers[-1].compose(powers[-1]))
        parts = [power for k, power in enumerate(powers) if rounds >> k & 1]
        return reduce(lambda first, second: first.compose(second), parts)

    return compose


def _build_unamplified_epsilon_curve(noise_multiplier: float, delta: float) -> EpsilonCurve:
    """Return epsilon by rounds without amplification, which is an upper bound for any sampling."""
    return lambda rounds: compute_gaussian_epsilon(noise_multiplier, rounds, delta)


def compute_gaussian_epsilon(noise_std: float, num_releases: int, delta: float) -> float:
    """Return the epsilon at `delta` of applying a Gaussian mechanism `num_releases` times.

    The mechanism has sensitivity 1, and its noise has the standard deviation `noise_std`.
    """
    from dp_accounting import get_epsilon_gaussian

    return get_epsilon_gaussian(noise_std / sqrt(num_releases), delta)


def check_accountant_installed() -> None:
    """Raise ValueError if dp-accounting (the extra `privacy`) is not installed."""
    try:
        import dp_accounting  # noqa: F401
    except ImportError as error:
        raise ValueError(
            "privacy needs dp-accounting for epsilon: uv pip install 'fedlocal[privacy]'"
        ) from error


@lru_cache(maxsize=64)
def calibrate_noise(epsilon: float, cohorts: Cohorts, delta: float, rounds: int) -> float:
    """Return the smallest noise multiplier, to four digits, that keeps the rounds within epsilon.

    Raises:
        ValueError: No noise gives this epsilon.
    """
    from scipy.optimize import brentq

    def excess(exponent: float) -> float:
        spent = Account(cohorts, exp(exponent), delta).epsilon(rounds) or 0.0
        # Search in log space, where the relation of noise and epsilon is nearly linear.
        return log(max(spent, 1e-9) / epsilon)

    setting = f"privacy.epsilon={epsilon:g}"
    low = 0.0
    high = 0.0
    while excess(high) > 0:
        low = high
        high = high + log(4)
        if high > log(MAX_NOISE):
            min_epsilon = exp(excess(log(MAX_NOISE))) * epsilon
            raise ValueError(
                f"{setting}: no usable noise level reaches this epsilon for delta={delta:g} and"
                f" {rounds} rounds; use at least {min_epsilon:.2g}, or fewer rounds"
            )
    while excess(low) < 0:
        high = low
        low = low - log(2)
        if low < log(MIN_NOISE):
            raise ValueError(
                f"{setting} would need less noise than {MIN_NOISE:g}, which protects nobody; use an"
                " epsilon of 10 or less, or give privacy.noise"
            )
    exponent: Any = brentq(excess, low, high, xtol=1e-5) if low < high else low
    noise = exp(exponent) * (1 + 2e-5)
    # Round up to `NOISE_DIGITS` significant digits.
    scale = 10 ** (NOISE_DIGITS - 1 - floor(log10(noise)))
    return ceil(noise * scale) / scale
