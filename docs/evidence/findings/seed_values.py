"""The column `values` of the results, which has each seed's final value for paired intervals."""

from typing import Any

import numpy as np
import pandas as pd

from fedlocal.report.analysis.uncertainty import MetricSample
from fedlocal.report.runs import Repeat


def summarize_seeds(values: pd.Series) -> dict[str, Any]:
    """Return the cells of a row of the results, given a value for each seed."""
    return {
        "seeds": len(values),
        "mean": values.mean(skipna=False),
        "deviation": values.std(skipna=False) if len(values) > 1 else 0.0,
        # With fewer digits than float32 has, equal differences would look unequal.
        "values": " ".join(f"{seed}:{value:.9g}" for seed, value in values.items()),
    }


def read_sample(row: pd.Series, is_logarithmic: bool = False) -> MetricSample:
    """Return a row of the results, with the value of each seed if those were stored.

    With `is_logarithmic`, these values are logarithms, so a paired interval is that of the ratio.
    """
    if not row.dropna().get("values"):
        return MetricSample(row["mean"], row.deviation, row.seeds)
    by_seed = parse_seeds(row["values"])
    paired = np.log(by_seed) if is_logarithmic else by_seed
    values = {Repeat(seed, -1): value for seed, value in paired.items()}
    # Rounding would leave equal values a tiny deviation.
    deviation = by_seed.std() if by_seed.nunique() > 1 else 0.0
    return MetricSample(by_seed.mean(skipna=False), deviation, row.seeds, values)


def parse_seeds(text: str) -> pd.Series:
    """Return the values of a cell by seed."""
    pairs = (pair.split(":") for pair in text.split())
    return pd.Series({int(seed): float(value) for seed, value in pairs}, dtype=float)
