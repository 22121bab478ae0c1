"""The simulated time of hierarchical runs, whose regional servers link to a global server."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from fedlocal.rounds.clock.clock import Clock
from fedlocal.rounds.ledger import RoundRecord
from fedlocal.utils.arrays import FloatArray, IntArray


@dataclass(frozen=True)
class RegionClock(Clock):
    """A clock for hierarchical runs that also times the links from regional to global server.

    A region is a group of clients with its own server. Each attribute is one number, or a list of
    per-region values. A hierarchical run with a plain `Clock` uses the default values.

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
            _build_region_link_clock(self)
        except ValueError:
            raise ValueError(
                "clock.region_latency_seconds must be >= 0 and finite, and"
                f" clock.region_bandwidth_bytes positive, got {self.region_latency_seconds} and"
                f" {self.region_bandwidth_bytes}; 0 and inf are a link that costs nothing"
            ) from None


def _build_region_link_clock(clock: Clock) -> Clock:
    """Build a clock that times the transfers between regional servers and the global server.

    Its latency and bandwidth are the `region_*` settings of `clock`, or their defaults for a plain
    `Clock`. Pass region indices to it in place of client ids.
    """
    settings = clock if isinstance(clock, RegionClock) else RegionClock
    return Clock(
        latency_seconds=settings.region_latency_seconds,
        bandwidth_bytes=settings.region_bandwidth_bytes,
    )


def compute_region_transfer_seconds(clock: Clock, nbytes: IntArray) -> FloatArray:
    """Return the transfer time in seconds between each regional server and the global server.

    `nbytes` holds the message size for each of the G regions. A size of 0 means that there is no
    message, and takes no time.

    >>> clock = RegionClock(region_bandwidth_bytes=[10, 100])
    >>> compute_region_transfer_seconds(clock, np.array([50, 50, 0]))
    array([5.05, 0.55, 0.  ])
    """
    seconds = _build_region_link_clock(clock).travel_seconds(np.arange(len(nbytes)), nbytes)
    return np.where(nbytes > 0, seconds, 0.0)


def compute_region_end_times(
    clock: Clock, record: RoundRecord, seed: int, start_times: FloatArray | float
) -> FloatArray:
    """Return the simulated time at which each of the G regions ends a synchronous round, [G].

    A region is a group of clients with its own server, which waits only for these clients. If the
    regions synchronize in this round, the global server replies after the last upload arrives.

    Args:
        clock: Clock of the run.
        record: Local steps and bytes of the round, including the bytes of the regional servers.
        seed: Seed of the run.
        start_times: Second at which each region begins the round, [G].
    """
    assert record.regions is not None
    client_regions, up, down = record.regions
    min_seconds, max_seconds = record.duration_bounds
    slowest = np.full(len(up), min_seconds)
    np.maximum.at(slowest, client_regions[record.clients], clock.client_seconds(record, seed))
    ends = start_times + np.minimum(slowest, max_seconds)
    arrived = (ends + compute_region_transfer_seconds(clock, up)).max(where=up > 0, initial=0.0)
    return np.where(down > 0, arrived + compute_region_transfer_seconds(clock, down), ends)
