"""The hook by which a population on other machines adds its sites to a run's summary."""

from abc import ABC, abstractmethod
from typing import Any

from fedlocal.methods.simulation import AnySimulation
from fedlocal.rounds.ledger import Ledger


class OnSites(ABC):
    """A population whose clients are at several sites."""

    @abstractmethod
    def _summary(self, sim: AnySimulation, ledger: Ledger) -> dict[str, Any]:
        """Return entries that complete or replace those of the run's summary."""

    @abstractmethod
    def _site_names(self, sim: AnySimulation) -> tuple[str, ...] | None:
        """Return the name of each client's site, [K]; None if the sites have only numbers."""


def client_sites(sim: AnySimulation) -> tuple[str, ...] | None:
    """Return the name of each client's site, [K]; None if unnamed or named like the clients."""
    names = sim.population._site_names(sim) if isinstance(sim.population, OnSites) else None
    return None if names == sim.clients.names else names


def sites_summary(sim: AnySimulation, ledger: Ledger) -> dict[str, Any]:
    """Return the summary's entries on the sites; {} if the clients are in this process."""
    return sim.population._summary(sim, ledger) if isinstance(sim.population, OnSites) else {}
