"""Instantiate a run's runtime, and its clock, which `runtime.arrivals=real` replaces."""

from copy import deepcopy
from typing import Any

from omegaconf import DictConfig, open_dict

from fedlocal.config.errors import instantiate_group
from fedlocal.config.type_checks import select_builtin_engine_keys
from fedlocal.rounds.clock import Clock
from fedlocal.rounds.clock.arrivals import RealClock, StoredClock
from fedlocal.utils.run_warnings import get_logger, log_warning_once

log = get_logger(__name__)


def instantiate_runtime(cfg: DictConfig) -> Any:
    """Instantiate the group `runtime`: an in-process runtime, or an engine such as Flower's."""
    group = cfg.runtime
    if keys := select_builtin_engine_keys(group):
        group = deepcopy(group)
        with open_dict(group):
            for key in keys:
                group.pop(key, None)
    return instantiate_group("runtime", group)


def instantiate_clock(cfg: DictConfig) -> Clock:
    """Build the clock that models the clients' computation and communication times.

    With `runtime.arrivals=real`, a clock of measured wall time replaces the simulated `cfg.clock`.

    Raises:
        ValueError: Measured time is combined with a clock that replays a recorded order of updates.
    """
    clock = instantiate_group("clock", cfg.clock)
    is_real = cfg.runtime.get("arrivals") == "real"
    if not is_real or "arrivals" not in select_builtin_engine_keys(cfg.runtime):
        return clock
    if isinstance(clock, StoredClock):
        raise ValueError("clock=arrivals follows a stored order; leave runtime.arrivals=real out")
    if clock != Clock():
        log_warning_once(
            log, "clock has no effect, because runtime.arrivals=real measures the times"
        )
    return RealClock()
