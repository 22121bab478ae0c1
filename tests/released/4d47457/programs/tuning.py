"""Sweeps in 0.11: `tune=`, a sweep that grows, and `fedlocal.read_checkpoint`."""

import json
import sys
import tempfile
from contextlib import chdir, redirect_stdout
from importlib.metadata import entry_points
from io import StringIO
from pathlib import Path

import fedlocal

SWEEP = (
    "-m dataset=synthetic model=logistic K=3 H=2 rounds=4 dtype=float64 device=cpu strategy=vrl_sgd"
    " lr=0.0001,0.03 tune=lr tune_seeds=1 seed=0 hydra.sweep.dir=sweep"
)
(command,) = entry_points(group="console_scripts", name="fedlocal")

with tempfile.TemporaryDirectory() as place, chdir(place):
    for line in (SWEEP, "resume=sweep seed=0,1"):
        sys.argv = ["fedlocal", *line.split()]
        with redirect_stdout(StringIO()):
            command.load()()
    for file in sorted(Path("sweep").glob("[0-9]*/summary.json")):
        summary = json.loads(file.read_text())
        rounds = len(fedlocal.read_checkpoint(file.parent).history)
        config = summary["config"]
        print("seed", config["seed"], "lr", config["lr"], rounds, f"{summary['train_loss']:.4f}")
