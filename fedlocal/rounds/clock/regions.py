"""The simulated time of hierarchical runs, whose regional servers link to a global server."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from fedlocal.rounds.clock.clock import Clock
from fedlocal.rounds.ledger import RoundRecord
from fedlocal.utils.arrays import FloatArray, IntArray


@dataclass(frozen=True)
class RegionClock(Clock):
    """A clock for hierarchical runs, with links between the regions and the global server.

    A plain `Clock` behaves like a `RegionClock` with these defaults. A list gives per-region
    values.

    Attributes:
        region_latency_seconds: Seconds before the first byte of a message arrives, in each
            direction.
        region_bandwidth_bytes: Bytes per second of a region's link, in each direction.
    """

    region_latency_seconds: float | Sequence[float] = 0.05
    region_bandwidth_bytes: float | Sequence[float] = 1.25e6

    def __post_init__(self) -> None:
        """Raise ValueError for a negative latency, or a bandwidth that is not positive."""
        super().__post_init__()
        try:
            _build_link_clock(self)
        except ValueError:
            raise ValueError(
                "clock.region_latency_seconds must be >= 0 and finite, and"
                f" clock.region_bandwidth_bytes positive, got {self.region_latency_seconds} and"
                f" {self.region_bandwidth_bytes}; 0 and inf are a link that costs nothing"
            ) from None


def _build_link_clock(clock: Clock) -> Clock:
    """Return a clock for the regions' links, which treats each region as a client."""
    settings = clock if isinstance(clock, RegionClock) else RegionClock
    return Clock(
        latency_seconds=settings.region_latency_seconds,
        bandwidth_bytes=settings.region_bandwidth_bytes,
    )


def compute_region_transfer(clock: Clock, nbytes: IntArray) -> FloatArray:
    """Return the seconds that `nbytes` [G] take to or from each region, [G]; 0 for no message.

    >>> clock = RegionClock(region_bandwidth_bytes=[10, 100])
    >>> compute_region_transfer(clock, np.array([50, 50, 0]))
    array([5.05, 0.55, 0.  ])
    """
    seconds = _build_link_clock(clock).travel_seconds(np.arange(len(nbytes)), nbytes)
    return np.where(nbytes > 0, seconds, 0.0)


def compute_region_end_times(
    clock: Clock, record: RoundRecord, seed: int, start_times: FloatArray | float
) -> FloatArray:
    """Return the second at which each region ends a synchronous round, [G].

    A region waits for its own members alone. The global server waits for all regions that send.

    Args:
        clock: Clock of the run.
        record: A round with regions.
        seed: Seed of the run.
        start_times: Second at which each region begins the round, [G].
    """
    assert record.regions is not None
    client_regions, up, down = record.regions
    min_seconds, max_seconds = record.duration_bounds
    slowest = np.full(len(up), min_seconds)
    np.maximum.at(slowest, client_regions[record.clients], clock.client_seconds(record, seed))
    ends = start_times + np.minimum(slowest, max_seconds)
    arrived = (ends + compute_region_transfer(clock, up)).max(where=up > 0, initial=0.0)
    return np.where(down > 0, arrived + compute_region_transfer(clock, down), ends)
