"""The secret key from which a private run draws its noise, and the sampling that it relies on.

Every build of a run draws a key, so each job and each of Flower's nodes has its own. The state of
a run holds the key with which it began: a checkpoint stores both atomically, and rank 0 sends both
to the other ranks. Nothing else may store or send it.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from fedlocal.rounds.privacy.base import Privacy
from fedlocal.rounds.privacy.example import ExamplePrivacy
from fedlocal.rounds.privacy.sites import SiteAccount
from fedlocal.rounds.run_state import RunState
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.checks import check_seed
from fedlocal.vectors.rng import SecretKey, draw_secret_key

# Keys in `RunState.extensions`; no class of an extension can have these names.
_KEY = "privacy key"
_OPEN_ROUNDS = "rounds without a privacy key"
# Key in the privacy report.
CAVEAT = "caveat"
SIMULATION_CAVEAT = "a simulation: epsilon does not hold against anyone who knows privacy.seed"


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
