"""Client-level privacy: `privacy=client` (DP-FedAvg) and `privacy=ftrl` (DP-FTRL)."""

from abc import abstractmethod
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, ClassVar, Literal

import numpy as np

from fedlocal.rounds.extensions.availability import Availability, get_availability
from fedlocal.rounds.privacy.base import (
    RELEASE_DESCRIPTION,
    GaussianNoise,
    PrivateMethod,
    ReleaseCounter,
    is_unmodified_sampler,
)
from fedlocal.rounds.privacy.checks import check_client_dp_strategy, check_no_unaccounted_leaks
from fedlocal.rounds.privacy_accounting import (
    ZERO_OUT_RELATION,
    Cohorts,
    CohortsOfOneSize,
    EpsilonCurve,
    FixedSizeCohorts,
    KnownCohorts,
    PoissonCohorts,
    check_accountant_installed,
    compute_gaussian_epsilon,
)
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots import Strategy
from fedlocal.slots.mixing import AdaptivelyClippedMean, MeanOfNoisyChanges, PrivateMean, TreeMean
from fedlocal.slots.sampling import (
    PoissonSampling,
    RoundRobin,
    Sampling,
    UniformSampling,
    cohort_size,
)
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.checks import check_integer, check_number
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)


@dataclass(frozen=True)
class NoisySum(GaussianNoise):
    """Client-level privacy by clipping the updates and adding Gaussian noise to their sum.

    All clients have equal weight.
    """

    @abstractmethod
    def cohorts(self, sampling: Sampling, num_clients: int, participation: float) -> Cohorts:
        """Return the assumptions under which epsilon is computed for this sampling rule."""

    @abstractmethod
    def mean(self, cohorts: Cohorts, noise: float) -> PrivateMean:
        """Return the aggregation rule that clips updates and adds noise with this multiplier."""

    def facts(self) -> dict[str, Any]:
        """Return the entries of the privacy report that do not come from the accounting."""
        return {
            "protected": "a client",
            "clip": self.clip,
            "weights": "equal",
            "noise_added_by": "server",
            "released": RELEASE_DESCRIPTION,
        }

    def method(
        self, strategy: Strategy, num_clients: int, participation: float, rounds: int
    ) -> PrivateMethod:
        check_accountant_installed()
        check_client_dp_strategy(strategy)
        if self.delta >= 1 / num_clients:
            raise ValueError(
                f"privacy.delta={self.delta:g} is large enough to reveal one of the {num_clients}"
                f" clients; use a delta far below 1 / K, for example {0.1 / num_clients:.1g}"
            )
        cohorts = self.cohorts(strategy.sampling, num_clients, participation)
        account = self.account(cohorts, strategy, rounds, self.facts())
        return PrivateMethod(strategy.beside(self.mean(cohorts, account.noise), None), account)

    def check(self, sim: Simulation) -> None:
        check_no_unaccounted_leaks(sim)
        assert sim.account is not None
        expected = sim.account.cohorts.expected
        if sim.account.noise > expected:
            log.warning(
                "%.3g clients are expected in a round, so that in each coordinate the noise is"
                " %.3g times privacy.clip, more than a client's whole update; sample more clients"
                " in a round, or use a larger epsilon",
                expected,
                sim.account.noise / expected,
            )


@dataclass(frozen=True)
class ClientPrivacy(NoisySum):
    """Client-level differential privacy (DP-FedAvg), which hides whether a client took part.

    The server clips each client's update to the norm `clip`, sums the updates, adds Gaussian noise,
    and divides by the expected cohort size.

    Reference: McMahan et al. 2018. https://arxiv.org/abs/1710.06963

    Attributes:
        clip: Clipping norm C. "adaptive" tracks a quantile of the update norms, by default the
            median.
        noise: Noise multiplier: the noise's standard deviation divided by `clip`. None calibrates
            the noise to `epsilon`, or uses 1 without `epsilon`.
        epsilon: Privacy budget of the whole run, as an alternative to `noise`.
        delta: The delta of (epsilon, delta)-DP. It should be far below 1 / number of clients.
        rounds: Number of rounds for which the noise is calibrated to `epsilon`; None uses the
            rounds of the run. A run may be extended up to this number.
        seed: A seed for the noise, which makes the run a repeatable simulation: epsilon does not
            hold against anyone who knows it. None draws a secret key.
        assume_public: States that no client's data went into the evaluation sets, initial weights
            and statistics whose origin the run cannot verify, which a budget otherwise refuses.
        place: Who adds the noise: the "server", which sees each client's update, or the "clients"
            in equal parts, so that secure aggregation can hide the individual updates.
        answers: With place="clients", the number of clients whose noise together is sufficient. A
            round with fewer replies leaves the model unchanged. None requires the whole cohort.
        first_clip: Initial clipping norm for adaptive clipping.
        quantile: Fraction of the updates that adaptive clipping aims to leave unclipped.
        clip_rate: Learning rate of the adaptive clipping norm.
    """

    clip: float | Literal["adaptive"] = 1.0  # type: ignore[assignment]
    place: Literal["server", "clients"] = "server"
    answers: int | None = None
    first_clip: float = 0.1
    quantile: float = 0.5
    clip_rate: float = 0.2

    def _check_clip(self) -> None:
        if isinstance(self.clip, str) and self.clip != "adaptive":
            raise ValueError(f"privacy.clip must be a number or adaptive, got {self.clip!r}")
        if self.clip != "adaptive":
            super()._check_clip()
        check_number("privacy.first_clip", self.first_clip, above=0)
        check_number("privacy.clip_rate", self.clip_rate, least=0)
        if not 0 < self.quantile < 1:
            raise ValueError(f"privacy.quantile must be in (0, 1), got {self.quantile}")
        if self.place not in ("server", "clients"):
            raise ValueError(f"privacy.place must be server or clients, got {self.place!r}")
        if self.answers is not None:
            check_integer("privacy.answers", self.answers, 1)
        if self.answers is not None and self.place == "server":
            raise ValueError(
                f"privacy.answers={self.answers} is for privacy.place=clients; noise added by the"
                " server is enough for any number of clients"
            )
        if self.clip == "adaptive" and self.place == "clients":
            raise ValueError(
                "privacy.clip=adaptive needs a server that adds the noise; keep"
                " privacy.place=server, or give a number"
            )

    def sampled(self, strategy: Strategy) -> Strategy:
        is_default = strategy.sampling == UniformSampling() and self.place == "server"
        return replace(strategy, sampling=PoissonSampling()) if is_default else strategy

    def cohorts(self, sampling: Sampling, num_clients: int, participation: float) -> Cohorts:
        if isinstance(sampling, PoissonSampling) and is_unmodified_sampler(
            sampling, PoissonSampling
        ):
            return PoissonCohorts(num_clients, participation, sampling.bound)
        size = cohort_size(num_clients, participation)
        if is_unmodified_sampler(sampling, UniformSampling):
            return FixedSizeCohorts(num_clients, participation, size)
        return KnownCohorts(num_clients, participation, size, type(sampling).__name__)

    def facts(self) -> dict[str, Any]:
        return super().facts() | {"noise_added_by": self.place}

    def mean(self, cohorts: Cohorts, noise: float) -> PrivateMean:
        expected = cohorts.expected
        count = cohorts.num_clients
        if self.clip == "adaptive":
            return AdaptivelyClippedMean(
                clip=self.first_clip,
                noise=noise,
                expected=expected,
                num_clients=count,
                quantile=self.quantile,
                rate=self.clip_rate,
            )
        server_mean = PrivateMean(clip=self.clip, noise=noise, expected=expected, num_clients=count)
        if self.place == "server":
            return server_mean
        if isinstance(cohorts, PoissonCohorts):
            raise ValueError(
                "privacy.place=clients needs cohorts of a fixed size, as the noise level reveals"
                " how many clients take part; leave sampling=poisson out"
            )
        min_replies = round(expected) if self.answers is None else self.answers
        return MeanOfNoisyChanges(
            clip=self.clip, noise=noise, expected=expected, num_clients=count, least=min_replies
        )


@dataclass(frozen=True)
class EpochsOfCohorts(CohortsOfOneSize):
    """Privacy accounting for DP-FTRL, in which clients take part in a publicly known order.

    Rounds are grouped into epochs, and the noise of each epoch comes from one tree aggregation.

    Attributes:
        epoch: Number of rounds in an epoch, within which each client takes part at most once.
        other: Name of a custom sampling rule, which may select any client in every round;
            "" for none.
    """

    epoch: int = 1
    other: str = ""

    are_known: ClassVar[bool] = True

    @property
    def relation(self) -> str:
        return ZERO_OUT_RELATION

    @property
    def text(self) -> str:
        if self.other:
            return f"{self.other}, which may select the same client in every round"
        return f"{self.size} clients in turn, each at most once in {self.epoch} rounds"

    def curve(self, noise: float, delta: float) -> EpsilonCurve:
        return lambda rounds: compute_gaussian_epsilon(
            noise, int(self.sums.count_after(rounds).max()), delta
        )

    @cached_property
    def sums(self) -> ReleaseCounter:
        """Counts, for each client, the noisy sums (tree nodes) that contain one of its updates.

        A sum with r updates of a client reveals as much as r * r sums with a single update.

        The noisy model reveals as much as all completed nodes of the tree, each with independent
        noise. Each round completes one node: the sum of that round's updates and of some earlier
        updates.
        """

        def count_node_releases(round_index: int) -> tuple[IntArray, int]:
            """Return the clients in the node that a round completes, and the releases of each."""
            done = round_index % self.epoch + 1
            rounds = done & -done
            if self.other:
                return np.arange(self.num_clients), rounds**2
            last = (round_index + 1) * self.size
            return np.arange(last - rounds * self.size, last) % self.num_clients, 1

        return ReleaseCounter(self.num_clients, count_node_releases)


@dataclass(frozen=True)
class TreePrivacy(NoisySum):
    """Client-level differential privacy that does not rely on secret sampling (DP-FTRL).

    Clients take part in turn: with K clients and cohorts of S, each client takes part once in an
    epoch of K / S rounds. The noise is correlated across the rounds of an epoch, so the model
    accumulates less noise than with independent draws.

    Reference: Kairouz et al. 2021. https://arxiv.org/abs/2103.00039

    Attributes:
        clip: Clipping norm C of each client's update.
        noise: Noise multiplier: the noise's standard deviation divided by `clip`. None calibrates
            the noise to `epsilon`, or uses 1 without `epsilon`.
        epsilon: Privacy budget of the whole run, as an alternative to `noise`.
        delta: The delta of (epsilon, delta)-DP. It should be far below 1 / number of clients.
        rounds: Number of rounds for which the noise is calibrated to `epsilon`; None uses the
            rounds of the run. A run may be extended up to this number.
        seed: A seed for the noise, which makes the run a repeatable simulation: epsilon does not
            hold against anyone who knows it. None draws a secret key.
        assume_public: States that no client's data went into the evaluation sets, initial weights
            and statistics whose origin the run cannot verify, which a budget otherwise refuses.
    """

    def sampled(self, strategy: Strategy) -> Strategy:
        is_default = strategy.sampling == UniformSampling()
        return replace(strategy, sampling=RoundRobin()) if is_default else strategy

    def cohorts(self, sampling: Sampling, num_clients: int, participation: float) -> Cohorts:
        if not isinstance(sampling, RoundRobin):
            raise ValueError(
                f"privacy=ftrl needs clients that take part in turn, and sampling={sampling} may"
                " sample a client again before the others; use sampling=round_robin, or"
                " privacy=client"
            )
        size = cohort_size(num_clients, participation)
        other = "" if is_unmodified_sampler(sampling, RoundRobin) else type(sampling).__name__
        return EpochsOfCohorts(
            num_clients, participation, size, epoch=num_clients // size, other=other
        )

    def mean(self, cohorts: Cohorts, noise: float) -> PrivateMean:
        assert isinstance(cohorts, EpochsOfCohorts)
        return TreeMean(
            clip=self.clip,
            noise=noise,
            expected=cohorts.expected,
            num_clients=cohorts.num_clients,
            epoch=cohorts.epoch,
        )

    def check(self, sim: Simulation) -> None:
        super().check(sim)
        if (availability := get_availability(sim)) != Availability():
            raise ValueError(
                f"availability={availability} lets clients take the turn of unavailable clients,"
                " but privacy=ftrl needs each client to take part at most once in an epoch; use"
                " privacy=client"
            )
