"""The randomness of a private run: its secret key, and new draws after a restart.

The noise, and the sampling that the account relies on, come from the key. Every build of a run
draws a key, so each job and each of Flower's nodes has its own. The state of a run holds the key
with which it began: a checkpoint stores both atomically, and rank 0 sends both to the other ranks.
Nothing else may store or send it.

An interrupted process may have computed rounds after its last checkpoint. Another version, or other
nodes, may give other results, and with the same noise the difference of the results would be
noise-free. So each restart begins a new attempt with its own noise, cohorts and mini-batches, and
the account composes the rounds of all attempts.
"""

import hashlib
from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from typing import Any, NamedTuple

import numpy as np

from fedlocal.objective.steps.private_gradients import PrivateGradients
from fedlocal.rounds.cohorts.population import InProcessPopulation
from fedlocal.rounds.privacy.base import Privacy
from fedlocal.rounds.privacy.client import EpochsOfCohorts
from fedlocal.rounds.privacy.example import (
    ExamplePrivacy,
    LocalBatches,
    SiteAccount,
    build_dp_sgd_accounting_inputs,
)
from fedlocal.rounds.privacy_accounting import (
    Account,
    FixedSizeCohorts,
    KnownCohorts,
    PoissonCohorts,
    compute_gaussian_epsilon,
)
from fedlocal.rounds.run_state import RunState
from fedlocal.rounds.simulation import Simulation
from fedlocal.slots.mixing import AdaptivelyClippedMean, MeanOfNoisyChanges, PrivateMean, TreeMean
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.checks import check_seed
from fedlocal.vectors.rng import SecretKey, draw_secret_key

# Keys in `RunState.extensions`; no class of an extension can have these names.
_KEY = "privacy key"
_OPEN_ROUNDS = "rounds without a privacy key"
# Key in the privacy report.
CAVEAT = "caveat"
SIMULATION_CAVEAT = "a simulation: epsilon does not hold against anyone who knows privacy.seed"


# Key in the privacy report.
RESTARTS = "restarts"


def add_privacy_key(sim: Simulation, privacy: Privacy) -> Simulation:
    """Return a private run with a new secret key, or with a stated `privacy.seed` in its place.

    Raises:
        ValueError: A seed is stated for the sites' own data.
    """
    sim = replace(sim, server_adds_noise=type(privacy) is not ExamplePrivacy)
    if (seed := privacy.seed) is None:
        return replace(sim, privacy_key=draw_secret_key())
    check_seed(seed)
    if sim.clients.here is not None:
        raise ValueError(
            "privacy.seed marks a repeatable simulation, and would not protect the sites' own data;"
            " leave it out"
        )
    return _add_caveat(replace(sim, privacy_key=int(seed)), SIMULATION_CAVEAT)


def has_secret_key(sim: object) -> bool:
    """Return whether a run is private, and no repeatable simulation."""
    return isinstance(sim, Simulation) and isinstance(sim.privacy_key, SecretKey)


def has_node_noise(sim: object) -> bool:
    """Return whether nodes draw DP-SGD's noise from their keys, and no `SiteAccount` counts it."""
    return (
        isinstance(sim, Simulation)
        and has_secret_key(sim)
        and sim.objective.private is not None
        and not isinstance(sim.account, SiteAccount)
    )


def store_key(state: RunState, key: int | None) -> RunState:
    """Return a state that holds this key, if it is secret.

    Any rounds that the state has completed without a key are noted, for a caveat on epsilon.
    """
    if not isinstance(key, SecretKey):
        return state
    extensions = dict(state.extensions)
    if state.round_index and _KEY not in extensions:
        extensions[_OPEN_ROUNDS] = state.round_index
    return state._replace(extensions=extensions | {_KEY: hex(key)})


def holds_key(state: RunState) -> bool:
    """Return whether a state holds a secret key."""
    return _KEY in state.extensions


def restore_key(sim: Simulation, state: RunState) -> Simulation:
    """Return the run with the key that its state holds, and with any caveat on earlier rounds."""
    if not holds_key(state):
        return sim
    extensions = dict(state.extensions)
    sim = replace(sim, privacy_key=SecretKey(extensions[_KEY], 16))
    caveat = describe_open_rounds(extensions, state.round_index)
    return _add_caveat(sim, caveat) if caveat else sim


def describe_open_rounds(extensions: Mapping[str, Any], rounds: int) -> str:
    """Return the caveat on those of a state's rounds that had no secret key; "" if all had one."""
    if not (count := extensions.get(_OPEN_ROUNDS, 0) if _KEY in extensions else rounds):
        return ""
    return (
        f"rounds 1 to {count} had no secret key: epsilon does not hold against anyone who knows or"
        " guesses the run's seed"
    )


def _add_caveat(sim: Simulation, caveat: str) -> Simulation:
    if sim.account is None:
        return sim
    return replace(sim, account=replace(sim.account, facts={**sim.account.facts, CAVEAT: caveat}))


class Restart(NamedTuple):
    """The record of a differentially private run being resumed with newly drawn noise.

    With another fedlocal version or with remote clients, a repeated round may give a different
    result. Reusing its noise would leak data, so such rounds get new noise and count twice toward
    epsilon.

    Attributes:
        after_round: Round of the checkpoint from which the run resumed.
        charged_until: Last round that the interrupted process may have computed.
        version: Version of fedlocal that resumed the run.
    """

    after_round: int
    charged_until: int
    version: str


@dataclass(frozen=True, eq=False, kw_only=True)
class RestartedAccount(Account):
    """The privacy accountant of a run that was resumed from a checkpoint with newly drawn noise.

    Epsilon also counts the rounds that were computed before each interruption and then repeated.

    Attributes:
        before: Account of the run without the last restart.
        restarts: All restarts of the run.
        releases: Maps the round that the run has reached to its total number of noisy sums or
            DP-SGD steps, including repeated ones: per client, [K], or one number for all, [1].
    """

    before: Account
    restarts: tuple[Restart, ...]
    releases: Callable[[int], IntArray]

    def of_rounds(self, rounds: int) -> float | None:
        if self.noise == 0 or rounds < self.restarts[-1].after_round:
            return self.before.of_rounds(rounds)
        counts = self.releases(rounds)
        if isinstance(self.cohorts, LocalBatches):
            return self.cohorts.epsilon(counts, self.noise, self.delta)
        if isinstance(self.cohorts, EpochsOfCohorts) and counts.any():
            return float(compute_gaussian_epsilon(self.noise, int(counts.max()), self.delta))
        return super().of_rounds(int(counts.max()))

    def report(self, rounds: int) -> dict[str, Any]:
        charged = [each for each in self.restarts if each.after_round <= rounds]
        return super().report(rounds) | _summarize_restarts(charged)


def _summarize_restarts(restarts: Sequence[Restart]) -> dict[str, Any]:
    """Return the privacy report's entries on the times that a run was resumed with new noise.

    They are the list of these restarts, and the number of rounds that epsilon counts twice.
    """
    return {
        "rounds_charged_twice": sum(each.charged_until - each.after_round for each in restarts),
        RESTARTS: [each._asdict() for each in restarts],
    }


def can_resume_with_new_noise(sim: Simulation) -> bool:
    """Return whether a differentially private run can be resumed with newly drawn noise.

    This is true only for the built-in privacy mechanisms, whose noise fedlocal can reseed.
    """
    if sim.account is None or type(sim.account) is not Account:
        return isinstance(sim.account, SiteAccount)
    cohorts = type(sim.account.cohorts)
    mixing = type(sim.strategy.mixing)
    if cohorts is LocalBatches:
        return type(sim.objective.private) is PrivateGradients
    if cohorts is EpochsOfCohorts:
        return mixing is TreeMean
    means = PrivateMean, AdaptivelyClippedMean, MeanOfNoisyChanges
    return cohorts in (PoissonCohorts, FixedSizeCohorts, KnownCohorts) and mixing in means


def apply_privacy_restarts(sim: Simulation, restarts: Sequence[Restart]) -> Simulation:
    """Return a private run as it continues after these resumes with newly drawn noise.

    The run gets a new seed for noise and sampling, and its epsilon includes the rounds that were
    computed twice. With a privacy budget, it may therefore have fewer rounds. If remote sites draw
    their own noise, only the privacy report changes.
    """
    if sim.account is None or not restarts:
        return sim
    planned = account = sim.account
    if isinstance(account, SiteAccount):
        # Sites draw new noise for every request, and their account counts every request.
        facts = {**account.facts, **_summarize_restarts(restarts)}
        return replace(sim, account=replace(account, facts=facts))
    settings = {field.name: getattr(planned, field.name) for field in fields(Account)}
    attempt = sim
    releases = _build_dp_release_counter(sim, restart_round=0, earlier_releases=0)
    for count, restart in enumerate(restarts, 1):
        history = tuple(restarts[:count])
        strategy = sim.strategy
        if isinstance(strategy.mixing, PrivateMean):
            mixing = replace(strategy.mixing, restart=restart.after_round)
            strategy = replace(strategy, mixing=mixing)
        seed = _derive_restart_seed(sim.seed, history)
        attempt = replace(sim, strategy=strategy, restart_seed=seed)
        releases = _build_dp_release_counter(
            attempt, restart.after_round, releases(restart.charged_until)
        )
        account = RestartedAccount(**settings, before=account, restarts=history, releases=releases)

    rounds = sim.rounds
    completed = restarts[-1].after_round
    if planned.budget is not None and rounds > completed:
        # The planned rounds may exceed the budget by rounding.
        budget = max(planned.budget, planned.of_rounds(rounds) or 0.0)
        further = range(completed + 1, rounds + 1)
        allowed = bisect_left(further, True, key=lambda n: (account.of_rounds(n) or 0.0) > budget)
        rounds = completed + allowed
    return replace(attempt, account=account, rounds=rounds)


def _derive_restart_seed(seed: int, restarts: Sequence[Restart]) -> int:
    """Hash a private run's seed and its list of restarts to a new seed for the resumed run.

    Each restart thus draws new cohorts, and new noise even with a stated `privacy.seed`.
    """
    text = repr((int(seed), [tuple(each) for each in restarts]))
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:8]) >> 1


def _build_dp_release_counter(
    restarted_sim: Simulation, restart_round: int, earlier_releases: IntArray | int
) -> Callable[[int], IntArray]:
    """Return a function that counts a restarted private run's noisy outputs up to a given round.

    Such an output, or release, is a noisy sum of updates or a DP-SGD step. The count includes those
    before the restart, and is per client, [K], or one number for all, [1]. `restarted_sim` has the
    seed that the run uses since `restart_round`, which is 0 for its original start.
    """
    assert restarted_sim.account is not None
    cohorts = restarted_sim.account.cohorts
    if isinstance(cohorts, LocalBatches):
        steps = build_dp_sgd_accounting_inputs(restarted_sim).taken
        offset = earlier_releases - steps.count_after(restart_round)
        return lambda last: offset + steps.count_after(last)
    if isinstance(cohorts, EpochsOfCohorts):
        # The tree begins anew, and the clients keep their turns.
        return lambda last: (
            earlier_releases
            + np.roll(cohorts.sums.count_after(last - restart_round), restart_round * cohorts.size)
        )
    return lambda last: earlier_releases + np.array([last - restart_round])


def runs_on_flower_nodes(sim: Simulation) -> bool:
    """Return whether the clients run on remote Flower nodes instead of being simulated.

    A round that is repeated after a resume may then get different replies.
    """
    return not isinstance(sim.population, InProcessPopulation)


def find_restart_cause(
    sim: Simulation, old_version: str, new_version: str, has_checkpoint: bool
) -> str:
    """Return why a resumed private run may not repeat its interrupted round exactly; else "".

    Such a run must be restarted with new noise; see `apply_privacy_restarts`. `old_version` is the
    version of fedlocal that began the run. `has_checkpoint` says whether the interrupted attempt
    has left a checkpoint, and so its key.
    """
    if old_version != new_version:
        return (
            f"fedlocal {new_version} may compute it differently from {old_version}, which started"
            " the run"
        )
    if runs_on_flower_nodes(sim):
        return "other nodes may answer"
    is_key_lost = isinstance(sim.privacy_key, SecretKey) and not has_checkpoint
    return "no checkpoint has kept its key" if is_key_lost else ""


def describe_refused_restart(cause: str) -> str:
    """Return why a custom mechanism cannot resume, given the result of `find_restart_cause`."""
    return (
        f"a run with privacy repeats the round that was interrupted, and {cause}; the account of a"
        " custom mechanism cannot count that round twice; run again in another folder"
    )
