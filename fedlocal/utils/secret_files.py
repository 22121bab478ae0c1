"""Tell which runs are private, and keep a secret file from other users."""

from collections.abc import Mapping
from typing import Any

OWNER_ONLY_MODE = 0o600


def uses_differential_privacy(config: Mapping[Any, Any]) -> bool:
    """Return whether a run configuration enables differential privacy."""
    privacy = config.get("privacy")
    return isinstance(privacy, Mapping) and not str(privacy.get("_target_")).endswith(".nothing")
