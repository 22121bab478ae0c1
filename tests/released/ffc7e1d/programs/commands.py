"""Settings of 0.8: schedules, budgets, noise, a user's clients, and keys of some swept options."""

import json
import sys
import tempfile
from contextlib import chdir, redirect_stdout
from importlib.metadata import entry_points
from io import StringIO
from pathlib import Path

SITES = """import torch
from torch.utils.data import TensorDataset


def load_sites():
    x = (torch.arange(240, dtype=torch.float64).square() % 37 / 16 - 1).reshape(60, 4)
    y = x[:, :3].argmax(1)
    sets = [TensorDataset(*columns) for columns in zip(x.split(15), y.split(15), strict=True)]
    return sets[:3], sets[3]
"""
SETTINGS = "H=2 batch_size=4 rounds=4 dtype=float64 device=cpu"
SYNTHETIC = "dataset=synthetic model=logistic K=4 lr=0.01"
RUNS = {
    "linear": f"{SYNTHETIC} rate=linear rate.warmup_steps=3",
    "budget": f"{SYNTHETIC} goal.metric=local_steps goal.target=5",
    "noise": "dataset=quadratic dataset.noise=0.5 K=3 lr=0.01",
    "sites": "dataset=own dataset._target_=sites_of_0_8.load_sites partition=natural"
    " model=logistic",
}
SWEEP = f"{SYNTHETIC} partition=iid,dirichlet partition.alpha=0.5,5"
(command,) = entry_points(group="console_scripts", name="fedlocal")


def run(*words):
    sys.argv = ["fedlocal", *SETTINGS.split(), *words]
    with redirect_stdout(StringIO()):
        command.load()()


with tempfile.TemporaryDirectory() as place, chdir(place):
    Path("sites_of_0_8.py").write_text(SITES)
    for name, settings in RUNS.items():
        run(*settings.split(), f"hydra.run.dir={name}")
    run(*SWEEP.split(), "hydra.sweep.dir=sweep", "-m")
    jobs = sorted(path.as_posix() for path in Path("sweep").glob("[0-9]*"))
    for name in (*RUNS, *jobs):
        summary = json.loads(Path(name, "summary.json").read_text())
        print(name, f"{summary['train_loss']:.6f}", summary["round"], summary["uplink_bytes"])
