"""Report the rounds in which each site took part, and the updates that it sent."""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import groupby
from time import monotonic
from typing import Any

import numpy as np

from fedlocal.flower.protocol.records import map_clients_to_partitions
from fedlocal.flower.protocol.sites import Site
from fedlocal.flower.server.site_registry import SiteRegistry
from fedlocal.methods.simulation import AnySimulation
from fedlocal.rounds.extensions.base import has_synchronous_rounds
from fedlocal.rounds.ledger import RoundRecord
from fedlocal.rounds.run_state import RoundPlan
from fedlocal.rounds.simulation import Simulation
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Ranges of rounds that the closing message lists for a site.
MAX_LISTED_RANGES = 8

# Shortest time between two writes, so that a quick exchange needs none.
_SAVE_SECONDS = 1.0


def report_site_participation(
    sim: AnySimulation, registry: SiteRegistry, records: Sequence[RoundRecord]
) -> None:
    """Print and log the rounds in which each site took part.

    For an asynchronous run, report each site's share of all updates instead, and warn of sites that
    sent none.
    """
    sites = registry.sites
    if not isinstance(sim, Simulation) or has_synchronous_rounds(sim):
        entries = summarize_sites(sites, records, len(sim.clients))
        for line in _format_site_participation(entries, len(records)):
            registry.report(line)
        return
    counts = count_updates_per_site(records, len(sim.clients), len(sites))
    total = sum(counts)
    for site, count in zip(sites, counts, strict=True):
        registry.report(f"site {site.name} sent {count} of {total} updates ({count / total:.0%})")
        if count == 0:
            log.warning("the model has no update of site %s, and has not seen its data", site.name)


def summarize_sites(
    sites: Sequence[Site], records: Sequence[RoundRecord], num_clients: int
) -> list[dict[str, Any]]:
    """Return one dict per site for summary.json: name, rounds, version, rows and data changes.

    `round_ranges` has the rounds in which the site took part, from 1, as inclusive [first, last].
    """
    site_of = map_clients_to_partitions(num_clients, len(sites))
    rounds: list[list[int]] = [[] for _ in sites]
    for number, record in enumerate(records, start=1):
        answered = record.clients[(record.steps > 0) | (record.uplink_bytes > 0)]
        for partition in np.unique(site_of[answered]).tolist():
            rounds[partition].append(number)
    return [
        {
            "name": site.name,
            "rounds": len(site_rounds),
            "round_ranges": [*_group_consecutive(site_rounds)],
            "version": site.version or None,
            "rows": site.examples or None,
            "data_changes": site.data_changes,
        }
        for site, site_rounds in zip(sites, rounds, strict=True)
    ]


def _format_site_participation(
    site_summaries: Sequence[dict[str, Any]], num_rounds: int
) -> Iterator[str]:
    """Yield lines such as "site north took part in 3 of 5 rounds (1-2, 4)".

    If no site has missed a round, one line says so.
    """
    if all(entry["rounds"] == num_rounds for entry in site_summaries):
        all_rounds = f"all {num_rounds} rounds" if num_rounds > 1 else "the round"
        yield f"every site took part in {all_rounds}"
        return
    for entry in site_summaries:
        ranges = [str(a) if a == b else f"{a}-{b}" for a, b in entry["round_ranges"]]
        listed = ", ".join(ranges[:MAX_LISTED_RANGES])
        if len(ranges) > MAX_LISTED_RANGES:
            listed += ", ..."
        which = f" ({listed})" if 0 < entry["rounds"] < num_rounds else ""
        yield f"site {entry['name']} took part in {entry['rounds']} of {num_rounds} rounds{which}"


def count_updates_per_site(
    records: Sequence[RoundRecord], num_clients: int, num_sites: int
) -> list[int]:
    """Return the number of each site's updates in an asynchronous run."""
    senders = np.concatenate([record.clients for record in records])
    site_of = map_clients_to_partitions(num_clients, num_sites)
    return np.bincount(site_of[senders], minlength=num_sites).tolist()


def _group_consecutive(numbers: Sequence[int]) -> Iterator[list[int]]:
    """Yield [first, last] for each run of consecutive numbers.

    >>> [*_group_consecutive([1, 2, 3, 7])]
    [[1, 3], [7, 7]]
    """
    for _, group in groupby(enumerate(numbers), lambda pair: pair[1] - pair[0]):
        stretch = [number for _, number in group]
        yield [stretch[0], stretch[-1]]


def count_update(registry: SiteRegistry, partition: int, plan: RoundPlan) -> None:
    """Count a site's usable reply to a training request, if any of its clients has trained."""
    if len(plan.members) and not plan.gradients_only:
        registry.activity.count_update(registry.sites[partition])


@contextmanager
def track_open_requests(
    registry: SiteRegistry, partitions: Mapping[int, int]
) -> Iterator[Callable[[Collection[int]], None]]:
    """Record a request to each site as open, at most until the end of the block.

    `partitions` has the partition ids of the asked sites, by node id. The yielded function takes
    the ids of the nodes that are still awaited, and saves any change.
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
