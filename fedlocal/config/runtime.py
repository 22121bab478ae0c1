"""Instantiate a run's clock, which `runtime.arrivals=real` replaces."""

from omegaconf import DictConfig

from fedlocal.config.errors import instantiate_group
from fedlocal.rounds.clock import Clock
from fedlocal.rounds.clock.arrivals import RealClock, StoredClock
from fedlocal.utils.run_warnings import get_logger, log_warning_once

log = get_logger(__name__)


def instantiate_clock(cfg: DictConfig) -> Clock:
    """Build the clock that models the clients' computation and communication times.

    With `runtime.arrivals=real`, a clock of measured wall time replaces the simulated `cfg.clock`.

    Raises:
        ValueError: Measured time is combined with a clock that replays a recorded order of updates.
    """
    clock = instantiate_group("clock", cfg.clock)
    if cfg.runtime.get("arrivals") != "real":
        return clock
    if isinstance(clock, StoredClock):
        raise ValueError("clock=arrivals follows a stored order; leave runtime.arrivals=real out")
    if clock != Clock():
        log_warning_once(
            log, "clock has no effect, because runtime.arrivals=real measures the times"
        )
    return RealClock()
