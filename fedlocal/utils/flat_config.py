"""Flatten a nested configuration to dotted keys."""

from collections.abc import Mapping
from typing import Any


def flatten(config: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Flatten a nested configuration to a dict with dotted keys, each preceded by `prefix`.

    >>> flatten({"K": 2, "partition": {"alpha": 0.1, "sizes": [1, 2]}})
    {'K': 2, 'partition.alpha': 0.1, 'partition.sizes': [1, 2]}
    """
    flat: dict[str, Any] = {}
    for key, value in config.items():
        if isinstance(value, Mapping):
            flat |= flatten(value, f"{prefix}{key}.")
        else:
            flat[f"{prefix}{key}"] = value
    return flat


def is_non_cpu_device_setting(key: str, value: Any) -> bool:
    """Return whether a configuration entry sets `device` to anything other than the CPU.

    This includes "auto". Runs that differ only in such an entry
    count as the same experiment. For example, a run may be resumed on another GPU.

    >>> [is_non_cpu_device_setting("device", name) for name in ("auto", "cuda", "cuda:1", "cpu")]
    [True, True, True, False]
    """
    return key == "device" and "cpu" not in str(value)
