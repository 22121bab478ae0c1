"""Show the updates and open requests of a synchronous exchange to `fedlocal-deploy status`."""

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from time import monotonic

from fedlocal.flower.server.site_registry import SiteRegistry
from fedlocal.rounds.run_state import RoundPlan

# Shortest time between two writes, so that a quick exchange needs none.
_SAVE_SECONDS = 1.0


def count_update(registry: SiteRegistry, partition: int, plan: RoundPlan) -> None:
    """Count a site's usable reply to a training request, if any of its clients has trained."""
    if len(plan.members) and not plan.gradients_only:
        registry.activity.count_update(registry.sites[partition])


@contextmanager
def track_open_requests(
    registry: SiteRegistry, partitions: Mapping[int, int]
) -> Iterator[Callable[[Collection[int]], None]]:
    """Record a request to each site as open, at most until the end of the block.

    Args:
        registry: The sites.
        partitions: The partition ids of the asked sites, by node id.

    Yields:
        A function that takes the ids of the nodes that are still awaited, and saves any change.
    """
    sites = {node: registry.sites[partition] for node, partition in partitions.items()}
    saved_at = monotonic()
    num_saved = 0

    def save_changes(awaited: Collection[int]) -> None:
        nonlocal saved_at, num_saved
        if len(awaited) == num_saved or monotonic() - saved_at < _SAVE_SECONDS:
            return
        for node in sites.keys() - awaited:
            registry.activity.close_request(sites[node])
        registry.save()
        saved_at = monotonic()
        num_saved = len(awaited)

    for site in sites.values():
        registry.activity.open_request(site)
    try:
        yield save_changes
    finally:
        for site in sites.values():
            registry.activity.close_request(site)
