"""Read the rounds that releases up to 0.7 have logged to W&B, whose logs have no format number.

Those releases logged `round`, but not the key of the last round that fedlocal has logged.
"""

from collections.abc import Mapping
from typing import Any


def migrate_wandb_row(row: Mapping[str, Any], key: str) -> dict[str, Any]:
    """Return a row of an offline log with the last logged round under `key`; 0 if it has none."""
    return {key: row.get("round", 0), **row}


def read_last_wandb_round(summary: Any, key: str, step: int) -> int:
    """Return the last round that a W&B run has on the server.

    Args:
        summary: The run's summary.
        key: The key of the last round that fedlocal has logged.
        step: The run's next step. It followed the round, unless the user's calls had advanced it.
    """
    last = summary.get(key)
    return int(min(step - 1, summary.get("round", 0)) if last is None else last)
