"""The settings that a run actually used, since some strategies override the given values."""

from collections.abc import Mapping, Sequence
from typing import Any

# Strategies whose learning rate is not the top-level one. Runs up to 0.3 do not store `used`.
STRATEGIES_WITH_LR = ("strategies.diloco", "strategies.sign_sgd")


def read_used_settings(metadata: Mapping[str, Any]) -> dict[str, Any]:
    """Return the effective value of each setting that a run overrode; None if it used no value.

    Args:
        metadata: Metadata from the run's folder: the summary, or the origin.

    >>> strategy = {"_target_": "strategies.diloco", "lr": 0.001}
    >>> read_used_settings({"config": {"lr": 0.3, "strategy": strategy}})
    {'lr': 0.001}
    """
    if "used" in metadata:
        return metadata["used"]
    strategy = (metadata.get("config") or {}).get("strategy")
    if not isinstance(strategy, Mapping) or strategy.get("_target_") not in STRATEGIES_WITH_LR:
        return {}
    return {"lr": strategy["lr"]}


def apply_used_settings(overrides: Sequence[str], used: Mapping[str, Any]) -> list[str]:
    """Return overrides with the values that were used, and without overrides that had no effect.

    >>> apply_used_settings(["strategy=diloco", "lr=0.3"], {"lr": 0.001})
    ['strategy=diloco', 'lr=0.001']
    """
    pairs = [(override, override.lstrip("+").partition("=")[0]) for override in overrides]
    return [
        f"{key}={used[key]}" if key in used else override
        for override, key in pairs
        if used.get(key, override) is not None
    ]
