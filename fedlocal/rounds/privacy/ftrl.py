"""`privacy=ftrl` (DP-FTRL): correlated noise for clients that take part in turn."""

from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING, ClassVar

import numpy as np

from fedlocal.rounds.extensions.availability import Availability, get_availability
from fedlocal.rounds.privacy.accounting import (
    ZERO_OUT_RELATION,
    Cohorts,
    CohortsOfOneSize,
    EpsilonCurve,
    compute_gaussian_epsilon,
)
from fedlocal.rounds.privacy.client import NoisySum
from fedlocal.rounds.privacy.secrecy import is_unmodified_sampler
from fedlocal.rounds.privacy.tally import ReleaseCounter
from fedlocal.slots import Strategy
from fedlocal.slots.mixing import PrivateMean, TreeMean
from fedlocal.slots.sampling import RoundRobin, Sampling, UniformSampling, cohort_size
from fedlocal.utils.arrays import IntArray

if TYPE_CHECKING:
    from fedlocal.rounds.simulation import Simulation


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
