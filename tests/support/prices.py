"""A table for regression, whose target is far from standardized."""

from pathlib import Path

import numpy as np
import pandas as pd

PRICES = "dataset=csv dataset.path=train.csv dataset.test=test.csv dataset.target=price H=2"


def write_prices(path: Path, rows: int) -> pd.DataFrame:
    rng = np.random.default_rng(rows)
    area = rng.uniform(30, 150, rows)
    table = pd.DataFrame({"area": area, "city": np.resize(["a", "b"], rows)})
    table["price"] = 3000 * area + rng.normal(0, 20_000, rows)
    table.to_csv(path, index=False)
    return table
