"""Select what trackers may learn of a run whose privacy noise is secret."""

from collections.abc import Mapping, Sequence
from typing import Any

# Key in the configuration that trackers get: the evaluation sets whose scores they may receive.
PUBLIC_SETS = "public_sets"
# Entries of a row or a summary that follow from the settings and the noisy model alone.
_SAFE_KEYS = (
    "round", "epsilon", "privacy", "name", "overrides", "choices", "config", "versions", "seed",
    "num_parameters", "params_sha256",
)  # fmt: skip


def restrict_config(config: dict[str, Any], public_sets: Sequence[str] | None) -> dict[str, Any]:
    """Return the trackers' configuration, marked if only the scores of `public_sets` may follow."""
    if public_sets is None:
        return config
    return config | {"privacy": config["privacy"] | {PUBLIC_SETS: [*public_sets]}}


def is_restricted(config: Mapping[str, Any]) -> bool:
    """Return whether the trackers of a run get no partition, and no measurement of its clients."""
    return isinstance(config.get("privacy"), Mapping) and PUBLIC_SETS in config["privacy"]


def select_disclosed(values: dict[str, Any], config: Mapping[str, Any]) -> dict[str, Any]:
    """Return those entries of a row or a summary that the run's trackers may receive."""
    if not is_restricted(config):
        return values
    sets = config["privacy"][PUBLIC_SETS]
    scores = tuple(f"{prefix}{name}_" for name in sets for prefix in ("", "best_"))
    return {key: one for key, one in values.items() if key in _SAFE_KEYS or key.startswith(scores)}
