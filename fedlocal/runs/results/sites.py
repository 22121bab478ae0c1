"""The parts of a result that come from a population on other machines."""

from functools import cache, partial
from typing import Any

import numpy as np
from torch import Tensor

from fedlocal.methods.simulation import AnySimulation
from fedlocal.rounds.evaluations.evaluated_model import (
    compute_client_models_lazily,
    has_per_client_models,
)
from fedlocal.rounds.ledger import Ledger
from fedlocal.rounds.population_interface import SitePopulation
from fedlocal.rounds.run_state import RunState
from fedlocal.rounds.simulation import Simulation
from fedlocal.runs.results.result import Result
from fedlocal.vectors.lazy_rows import LazyRows


class _RemoteClientParams(LazyRows):
    """The parameters of remote clients, [K, P]; all are fetched when the first row is read."""


def get_lazy_client_params(sim: Simulation, state: RunState) -> Tensor | LazyRows:
    """Return each client's parameters, [K, P]; remote ones are fetched only when they are read."""
    if not (isinstance(sim.population, SitePopulation) and has_per_client_models(sim)):
        return compute_client_models_lazily(sim, state)
    fetch = cache(partial(compute_client_models_lazily, sim, state))
    return _RemoteClientParams(np.arange(len(sim.clients)), lambda ids: fetch()[ids])


def fetch_remote_client_params(result: Result) -> Result:
    """Download a result's lazily loaded remote client parameters now, and return the result.

    A result that is built during a run needs this, because remote clients keep no earlier state.
    """
    rows = vars(result)["client_params"]
    if isinstance(rows, _RemoteClientParams):
        vars(result)["client_params"] = rows[:]
    return result


def get_client_sites(sim: AnySimulation) -> tuple[str, ...] | None:
    """Return the name of the remote machine (site) that hosts each client.

    Returns None if there are no named sites, or if their names only repeat the clients' names.
    """
    names = (
        sim.population.get_site_names(sim) if isinstance(sim.population, SitePopulation) else None
    )
    return None if names == sim.clients.names else names


def summarize_sites(sim: AnySimulation, ledger: Ledger) -> dict[str, Any]:
    """Return the run summary's entries about remote client machines; {} for in-process clients."""
    return (
        sim.population.summarize_sites(sim, ledger)
        if isinstance(sim.population, SitePopulation)
        else {}
    )
