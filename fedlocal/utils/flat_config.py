"""A configuration as dotted keys, and the values that a run actually used."""

from collections.abc import Mapping, Sequence
from typing import Any

# Strategies whose learning rate is not the top-level one. origin.json does not store `used`.
STRATEGIES_WITH_LR = ("strategies.diloco", "strategies.sign_sgd")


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

    This includes "auto". Runs that differ only in such an entry count as the same experiment. For
    example, a run may be resumed on another GPU.

    >>> [is_non_cpu_device_setting("device", name) for name in ("auto", "cuda", "cuda:1", "cpu")]
    [True, True, True, False]
    """
    return key == "device" and "cpu" not in str(value)


def read_effective_setting_changes(metadata: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings whose effective value in a run replaced the top-level config value.

    For example, a strategy may have its own learning rate, which takes precedence over `lr`.
    `metadata` is the run's `summary.json` or `origin.json`. None marks an ignored setting.

    >>> strategy = {"_target_": "strategies.diloco", "lr": 0.001}
    >>> read_effective_setting_changes({"config": {"lr": 0.3, "strategy": strategy}})
    {'lr': 0.001}
    """
    if "used" in metadata:
        return metadata["used"]
    strategy = (metadata.get("config") or {}).get("strategy")
    if not isinstance(strategy, Mapping) or strategy.get("_target_") not in STRATEGIES_WITH_LR:
        return {}
    return {"lr": strategy["lr"]}


def to_effective_overrides(
    overrides: Sequence[str], effective_values: Mapping[str, Any]
) -> list[str]:
    """Rewrite a run's command-line overrides to show the values that the run actually used.

    None in `effective_values` marks an ignored setting, whose override is dropped.

    >>> to_effective_overrides(["strategy=diloco", "lr=0.3"], {"lr": 0.001})
    ['strategy=diloco', 'lr=0.001']
    """
    pairs = [(override, override.lstrip("+").partition("=")[0]) for override in overrides]
    return [
        f"{key}={effective_values[key]}" if key in effective_values else override
        for override, key in pairs
        if effective_values.get(key, override) is not None
    ]


def uses_differential_privacy(config: Mapping[Any, Any]) -> bool:
    """Return whether a run configuration enables differential privacy."""
    privacy = config.get("privacy")
    return isinstance(privacy, Mapping) and not str(privacy.get("_target_")).endswith(".nothing")
