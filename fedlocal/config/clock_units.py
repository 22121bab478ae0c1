"""Convert a clock's settings with units, such as 20Mbit and 20ms, into plain numbers."""

from collections.abc import Callable, Mapping
from typing import Any

from omegaconf import DictConfig, OmegaConf

from fedlocal.config.arguments import select_value
from fedlocal.utils.units import Numbers, parse_bandwidth, parse_seconds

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


def restore_clock_numbers(cfg: DictConfig, stored: Mapping[str, Any]) -> None:
    """Take the clock's equal values from a run's flat settings, since a resume tells 1 from 1.0."""
    for key, value in stored.items():
        if key.startswith("clock.") and value is not None and select_value(cfg, key) == value:
            OmegaConf.update(cfg, key, value, merge=False)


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
