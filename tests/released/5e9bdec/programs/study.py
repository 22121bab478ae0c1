"""A table with patients, units and codes for missing values: a fold, and a held-out hospital."""

import json
import sys
import tempfile
from contextlib import chdir, redirect_stdout
from importlib.metadata import entry_points
from io import StringIO
from pathlib import Path

import numpy as np
import pandas as pd

rng = np.random.default_rng(101)
patient, weight = np.arange(120) // 2, rng.normal(170, 25, 120).round()
visits = pd.DataFrame(
    {
        "hospital": np.array(["Nord", "Ost", "West"])[patient % 3],
        "patient": [f"p{number}" for number in patient],
        "age": np.where(np.arange(120) % 11, 30 + patient * 7 % 40, -999),
        "weight": [f"{pounds:.0f} lb" for pounds in weight],
        "outcome": np.where(weight + rng.normal(0, 20, 120) > 170, "ill", "well"),
    }
)
SETTINGS = [
    *"dataset=csv dataset.path=visits.csv dataset.client=hospital dataset.group=patient".split(),
    *"dataset.missing=[-999] dataset.indicators=true dataset.positive=ill".split(),
    'dataset.units=["weight: 1 lb = 0.4536 kg"]',
    *"model=logistic H=3 rounds=3 dtype=float64 device=cpu".split(),
]
RUNS = {
    "fold": "strategy=fedavg dataset.folds=3 dataset.fold=1",
    "held_out": "strategy=pooled dataset.held_out=Ost",
}
(command,) = entry_points(group="console_scripts", name="fedlocal")

with tempfile.TemporaryDirectory() as place, chdir(place):
    visits.to_csv("visits.csv", index=False)
    for name, settings in RUNS.items():
        sys.argv = ["fedlocal", *SETTINGS, *settings.split(), f"hydra.run.dir={name}"]
        with redirect_stdout(StringIO()):
            command.load()()
        summary = json.loads(Path(name, "summary.json").read_text())
        numbers = (f"{summary[key]:.6f}" for key in ("train_loss", "test_loss", "test_accuracy"))
        print(name, *numbers, summary["num_parameters"])
