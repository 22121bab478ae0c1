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
    """Set `registry.lost` to the sites that have left a run with secure aggregation for good.

    These are the sites that the deployment no longer lists, and those recorded as lost in `state`,
    the checkpoint's state (None without one). They will not receive the trained model.
    """
    registry.lost = set() if state is None else set(read_lost_sites(state))
    # Nodes without names have their partition ids in place of the deployment's names.
    if {*registry.names} & {site.name for site in registry.sites}:
        registry.lost |= {
            p for p, member in enumerate(registry.sites) if member.name not in registry.names
        }
    for partition in registry.lost:
        registry.sites[partition].keeps_models = False


def check_resume_without_lost_sites(
    sim: Simulation, registry: SiteRegistry, state: RunState
) -> None:
    """Check that a run with secure aggregation can resume without the sites that have just left.

    If sites have left since the checkpoint `state` and the run can continue, log a warning.

    Raises:
        ConfigError: Too few sites remain, or a remaining client trains on full batches.
    """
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
