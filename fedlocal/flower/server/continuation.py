"""Decide which sites a run with secure aggregation has lost, and whether it can continue."""

from fedlocal.config.errors import ConfigError
from fedlocal.flower.roster import MIN_MASKED_SITES
from fedlocal.flower.secure.lost_sites import (
    FULL_BATCH_REASON,
    has_full_batch_client,
    list_remaining_clients,
)
from fedlocal.flower.server.masked_rounds import read_lost_sites
from fedlocal.flower.server.site_registry import SiteRegistry
from fedlocal.flower.sites import format_site_names
from fedlocal.rounds.run_state import RunState
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)


def mark_lost_sites(registry: SiteRegistry, state: RunState | None) -> None:
    """Mark as lost the sites that have left the deployment, or that the run lost earlier."""
    registry.lost = set() if state is None else set(read_lost_sites(state))
    # Nodes without names have their partition ids in place of the deployment's names.
    if {*registry.names} & {site.name for site in registry.sites}:
        registry.lost |= {
            p for p, member in enumerate(registry.sites) if member.name not in registry.names
        }
    for partition in registry.lost:
        registry.sites[partition].keeps_models = False


def check_continuation(sim: Simulation, registry: SiteRegistry, state: RunState) -> None:
    """Announce newly lost sites; raise ConfigError if the run cannot continue without them."""
    if not (newly_lost := sorted(registry.lost - {*read_lost_sites(state)})):
        return
    lost = format_site_names(registry.sites[p] for p in newly_lost)
    num_sites = len(registry.sites)
    if num_sites - len(registry.lost) < MIN_MASKED_SITES:
        raise ConfigError(f"the run has lost {lost}, and masks need {MIN_MASKED_SITES} sites")
    if has_full_batch_client(
        sim, list_remaining_clients(len(sim.clients), num_sites, registry.lost)
    ):
        raise ConfigError(f"the run has lost {lost}: {FULL_BATCH_REASON}")
    log.warning(
        "the run continues without %s: it skips round %d and resets any control variates. The sums"
        " before and after the loss still approximate the lost update",
        lost,
        state.round_index + 1,
    )
