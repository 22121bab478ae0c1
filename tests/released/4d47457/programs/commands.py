"""Settings of 0.9: copies, bins of a numeric target, errors in a file's units, and new metrics."""

import json
import sys
import tempfile
from contextlib import chdir, redirect_stdout
from importlib.metadata import entry_points
from io import StringIO
from pathlib import Path

SETTINGS = "H=2 batch_size=4 rounds=4 dtype=float64 device=cpu model=logistic K=3 lr=0.01"
TABLE = "dataset=csv dataset.path=rows.csv"
# The settings of each run, and its scores.
RUNS = {
    "copies": ("dataset=synthetic strategy=vrl_sgd redundancy=0.25", "test_loss"),
    "decayed": (
        "dataset=synthetic strategy=fedavg inner=adamw inner.decayed=matrices",
        "test_loss",
    ),
    "bins": (
        f"{TABLE} dataset.target=price dataset.task=numbers partition.bins=3 metrics=[mae,mse]",
        "test_mae test_mae_file_units test_mse_file_units",
    ),
    "classes": (
        f"{TABLE} dataset.target=sold partition=iid metrics=[precision,recall,f1,macro_recall]",
        "test_precision test_recall test_f1 test_macro_recall",
    ),
}
(command,) = entry_points(group="console_scripts", name="fedlocal")


def write_table():
    lines = ["width,depth,price,sold"]
    for row in range(120):
        width, depth = row * row % 17 / 4, row * 7 % 11 / 2
        sold = "yes" if width + row % 3 > 3 else "no"
        lines.append(f"{width},{depth},{3 * width - depth + row % 5},{sold}")
    Path("rows.csv").write_text("\n".join(lines) + "\n")


with tempfile.TemporaryDirectory() as place, chdir(place):
    write_table()
    for name, (settings, scores) in RUNS.items():
        sys.argv = ["fedlocal", *SETTINGS.split(), *settings.split(), f"hydra.run.dir={name}"]
        with redirect_stdout(StringIO()):
            command.load()()
        summary = json.loads(Path(name, "summary.json").read_text())
        print(name, *(f"{summary[key]:.4f}" for key in ("train_loss", *scores.split())))
