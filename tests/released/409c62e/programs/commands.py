"""Settings of 0.5: client optimizers, named variants, client ids, and `per_strategy`."""

import json
import sys
import tempfile
from contextlib import chdir, redirect_stdout
from importlib.metadata import entry_points
from io import StringIO
from pathlib import Path

import numpy as np

rng, labels = np.random.default_rng(51), np.arange(60) % 3
images = (rng.random((60, 1, 8, 8)) * 120 + 40 * labels[:, None, None, None]).astype(np.uint8)
SETTINGS = "dataset=npz dataset.path=images.npz H=2 batch_size=4 rounds=3 dtype=float64 device=cpu"
RUNS = {
    "adamw": "model=logistic strategy=fedavg inner=adamw lr=0.01",
    "fedyogi": "model=logistic strategy=fedyogi K=4 partition=dirichlet"
    " partition.self_balancing=true",
    "scaffold": "model=logistic strategy=scaffold strategy.weights=examples deterministic=false",
    "rotated": "model=logistic augment=crop_flip augment.padding=1 augment.padding_mode=reflect"
    " augment.rotation=15 augment.crop_probability=0.5",
}
SWEEP = "model=logistic strategy=fedavg,fedavgm +per_strategy.fedavgm.lr=0.02"
(command,) = entry_points(group="console_scripts", name="fedlocal")


def run(*words):
    sys.argv = ["fedlocal", *words]
    with redirect_stdout(StringIO()):
        command.load()()


with tempfile.TemporaryDirectory() as place, chdir(place):
    test = {"x_test": images[::2] // 2, "y_test": labels[::2]}
    np.savez("images.npz", x_train=images, y_train=labels, client_ids=np.arange(60) // 20, **test)
    for name, settings in RUNS.items():
        run(*SETTINGS.split(), *settings.split(), f"hydra.run.dir={name}")
    run("-m", *SETTINGS.split(), *SWEEP.split(), "hydra.sweep.dir=sweep")
    for name in (*RUNS, "sweep/0", "sweep/1"):
        summary = json.loads(Path(name, "summary.json").read_text())
        numbers = (f"{summary[key]:.6f}" for key in ("train_loss", "test_loss"))
        print(name, *numbers, summary["config"]["K"], summary["uplink_bytes"])
