"""Convert a clock's settings with units, such as 20Mbit and 20ms, into plain numbers."""

from collections.abc import Callable
from typing import Any

from omegaconf import DictConfig, OmegaConf

from fedlocal.settings.overrides import select_value
from fedlocal.utils.checks import Numbers, parse_bandwidth, parse_seconds

PARSERS: dict[str, Callable[[str], Numbers]] = {
    "clock.seconds_per_step": parse_seconds,
    "clock.seconds_per_example": parse_seconds,
    "clock.latency_seconds": parse_seconds,
    "clock.region_latency_seconds": parse_seconds,
    "clock.bandwidth_bytes": parse_bandwidth,
    "clock.region_bandwidth_bytes": parse_bandwidth,
}


def convert_clock_units(cfg: DictConfig) -> None:
    """Replace the values with units in a built-in clock, so that a run stores only numbers.

    Raises:
        ValueError: A text has no known unit.
    """
    # A user's clock may read texts of its own.
    if not str(select_value(cfg, "clock._target_")).startswith("fedlocal."):
        return
    for key in PARSERS:
        value = select_value(cfg, key)
        if (converted := convert_clock_value(key, value)) != value:
            OmegaConf.update(cfg, key, converted, merge=False)


def convert_clock_value(key: str, value: Any) -> Any:
    """Return a value of one of the keys in `PARSERS`, in seconds or in bytes per second.

    >>> convert_clock_value("clock.bandwidth_bytes", ["20Mbit", 1e5])
    [2500000.0, 100000.0]
    """
    if isinstance(value, list):
        return [convert_clock_value(key, one) for one in value]
    try:
        return PARSERS[key](value) if isinstance(value, str) else value
    except ValueError as error:
        raise ValueError(f"{key}: {error}") from None
