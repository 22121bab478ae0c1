"""Decide which sites get work under `runtime.arrivals=real`, and when waiting times out."""

from collections import Counter
from math import inf
from time import monotonic

from fedlocal.flower.server.quorum import MAX_RETRY_SECONDS
from fedlocal.flower.server.site_registry import SiteRegistry
from fedlocal.flower.sites import format_site_names
from fedlocal.utils.run_warnings import get_logger
from fedlocal.utils.text import format_count

log = get_logger(__name__)

# After this many consecutive failed requests, only an update shows that a site has recovered.
_MAX_FAILURES = 2


class SiteReadiness:
    """Decides which sites of an asynchronous run may get a new training request.

    A site is retried with a backoff after a failed request. Training pauses while fewer than
    `min_nodes` sites are connected and answering.

    Attributes:
        num_spare_sites: Number of sites that the run can do without.
    """

    def __init__(self, registry: SiteRegistry, min_nodes: int) -> None:
        self._registry = registry
        self._min_nodes = min_nodes
        self._failures = Counter[int]()
        self._retry_times = dict[int, float]()
        self._last_quorum = monotonic()
        self._awaited = list[int]()
        self.num_spare_sites = len(registry.sites) - min_nodes

    @property
    def is_paused(self) -> bool:
        """True while fewer sites answer than the run needs."""
        return bool(self._awaited)

    def update(self, busy: set[int]) -> None:
        """Pause or continue the dispatch; raise NodesMissing if a pause outlasts the patience.

        Args:
            busy: The sites with an open request.
        """
        registry = self._registry
        answering = {site for site in registry.greetings if not self._is_failing(site)}
        missing = sorted(set(range(len(registry.sites))) - answering)
        sites = [registry.sites[site] for site in missing]
        is_paused = len(answering) < self._min_nodes
        if not self.is_paused:
            self._last_quorum = monotonic()
        awaited = missing if is_paused else []
        if awaited != self._awaited:
            self._awaited = awaited
            registry.mark_awaited(awaited)
            registry.save()
            if is_paused:
                needed = format_count(self._min_nodes, "site")
                log.warning("the run needs %s, and waits for %s", needed, format_site_names(sites))
        # A failing site may still finish the request that it has.
        extra = registry.timeout_seconds if busy - answering else 0
        if is_paused and monotonic() - self._last_quorum >= registry.patience_seconds + extra:
            raise registry.build_timeout_error(sites, self._min_nodes)

    def list_ready(self) -> list[int]:
        """Return the sites that may get work; during a pause, only failing sites are retried."""
        return [
            site
            for site in sorted(self._registry.greetings)
            if monotonic() >= self._retry_times.get(site, -inf)
            and (not self.is_paused or self._is_failing(site))
        ]

    def record_update(self, site: int) -> None:
        """Record that a site has sent a usable update, which resets its failure count."""
        del self._failures[site]
        self._registry.sites[site].record_reply_time()

    def record_failure(self, site: int) -> None:
        """Record a failed request to a site, and back off before the next one."""
        self._retry_times[site] = monotonic() + min(self._failures[site] ** 2, MAX_RETRY_SECONDS)
        self._failures[site] += 1

    def _is_failing(self, site: int) -> bool:
        """Return whether a site has reached the limit of consecutive failed requests."""
        return self._failures[site] >= _MAX_FAILURES
