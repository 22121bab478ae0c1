"""The default rules that versions 0.9 and 0.10 corrected, and their legacy forms.

A run's record and summary list the corrected rules that are in force. A stored run whose record
lacks one began without it, and resumes with the legacy rule.
"""

from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import NamedTuple, TypeVar, cast

from fedlocal.data.clients.batch_cap import (
    has_capped_batches,
    is_batch_cap_in_force,
    remove_batch_cap,
)
from fedlocal.data.clients.batch_sizes import BatchSize
from fedlocal.data.held_out import has_own_tests_despite_copies
from fedlocal.methods.simulation import AnySimulation, MethodSimulation
from fedlocal.slots.correction.damping import find_damped_form, replace_default_rate
from fedlocal.slots.correction.mean_drift import tracks_mean_drift

Run = TypeVar("Run", bound=AnySimulation)

# The rule by which a client with copies holds out only its own examples.
OWN_TESTS = "own_tests"


class _Rule(NamedTuple):
    """A corrected default.

    Attributes:
        is_in_force: Whether a run follows the corrected rule. This must not depend on the seed.
        changes_results: Whether the legacy rule would give such a run other results.
        restore: Returns such a run with the legacy rule.
        fault: The legacy rule, for a warning.
    """

    is_in_force: Callable[[AnySimulation], bool]
    changes_results: Callable[[AnySimulation], bool]
    restore: Callable[[AnySimulation], AnySimulation]
    fault: str


def _get_batch_size(sim: AnySimulation) -> BatchSize:
    return sim.data.batch_size if isinstance(sim, MethodSimulation) else sim.batch_size


def _remove_cap(sim: AnySimulation) -> AnySimulation:
    clients = remove_batch_cap(sim.clients)
    if isinstance(sim, MethodSimulation):
        return replace(sim, data=replace(sim.data, clients=clients))
    return replace(sim, clients=clients)


def _has_default_damping(sim: AnySimulation) -> bool:
    if isinstance(sim, MethodSimulation):
        return False
    # Earlier versions refused such a run, so it has no legacy rule.
    if tracks_mean_drift(sim.strategy.correction, sim.strategy.downlink):
        return False
    damped = find_damped_form(sim.strategy.correction)
    return damped is not None and damped.is_default and damped.drift_rate < 1


def _remove_damping(sim: AnySimulation) -> AnySimulation:
    assert not isinstance(sim, MethodSimulation)
    correction = replace_default_rate(sim.strategy.correction, 1.0)
    return replace(sim, strategy=replace(sim.strategy, correction=correction))


_RULES = {
    "batch_cap": _Rule(
        is_in_force=lambda sim: is_batch_cap_in_force(sim.clients, _get_batch_size(sim)),
        changes_results=lambda sim: has_capped_batches(sim.clients, _get_batch_size(sim)),
        restore=_remove_cap,
        fault="the batches of clients with copies have no cap",
    ),
    "drift_rate": _Rule(
        is_in_force=_has_default_damping,
        changes_results=_has_default_damping,
        restore=_remove_damping,
        fault="drift_rate=1 with any uplink",
    ),
    # A built run cannot change its split, so a stored run is built with `keep_copies_in_tests`.
    OWN_TESTS: _Rule(
        is_in_force=lambda sim: has_own_tests_despite_copies(sim.clients),
        changes_results=lambda sim: False,
        restore=lambda sim: sim,
        fault="",
    ),
}


def list_corrected_rules(sim: AnySimulation) -> list[str]:
    """Return the sorted names of the corrected rules that a run follows."""
    return [name for name, rule in _RULES.items() if rule.is_in_force(sim)]


def restore_legacy_rules(sim: Run, names: Iterable[str]) -> Run:
    """Return the run with the legacy form of each of these rules."""
    for name in {*names}.intersection(list_corrected_rules(sim)):
        sim = cast(Run, _RULES[name].restore(sim))
    return sim


def describe_legacy_rules(sim: AnySimulation, names: Iterable[str]) -> list[str]:
    """Return a warning for each of these legacy rules that would change the run's results."""
    return [
        f"keeps a rule of versions before 0.9: {_RULES[name].fault}; run again in a new folder to"
        " correct it"
        for name in names
        if _RULES[name].changes_results(sim)
    ]
