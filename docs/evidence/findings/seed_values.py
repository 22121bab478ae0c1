"""The column `values` of the results, which has each seed's final value for paired intervals."""

from typing import Any

import pandas as pd


def summarize_seeds(values: pd.Series) -> dict[str, Any]:
    """Return the cells of a row of the results, given a value for each seed."""
    return {
        "seeds": len(values),
        "mean": values.mean(skipna=False),
        "deviation": values.std(skipna=False) if len(values) > 1 else 0.0,
        # With fewer digits than float32 has, equal differences would look unequal.
        "values": " ".join(f"{seed}:{value:.9g}" for seed, value in values.items()),
    }


def parse_seeds(text: str) -> pd.Series:
    """Return the values of a cell by seed."""
    pairs = (pair.split(":") for pair in text.split())
    return pd.Series({int(seed): float(value) for seed, value in pairs}, dtype=float)
