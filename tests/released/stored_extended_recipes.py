"""Runs and a sweep of a user's experiment files that extend the recipes of version 0.4.

python -m tests.released.stored_extended_recipes 5e9bdec TREE

The command replaces `extended_recipes/` in that release's archive.
"""

import json
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

from tests.released.stored import ENDS, _finish, _python, end_of
from tests.support.released import replace_stored

SMALL = "K: 4\nparticipation: 1.0\ndtype: float64\ndevice: cpu\n"
FILES = {
    "other_model": f"defaults: [pfl_cifar10, override /model: logistic]\n{SMALL}",
    "indirect": "defaults: [base, override /model: logistic, _self_]\npartition: {alpha: 0.6}\n",
    "base": f"defaults: [fl_simulator_cifar10]\n{SMALL}period: {{epochs: 1}}\n",
    # Frozen layers keep the checkpoint small.
    "same_model": f"defaults: [pfl_cifar10]\n{SMALL}model: {{frozen: ['0', '3', '7']}}\n",
}
RUNS = ("other_model", "indirect", "same_model")
DATA = ("hydra.searchpath=[file://mine]", "dataset=npz", "dataset.path=images.npz")
SWEEP = ("-m", *DATA, "experiment=other_model", "seed=0,1")
KEYS = (*ENDS, "num_parameters")
# One process runs all commands.
COMMANDS = """
import json, sys
from fedlocal.cli.main import main
for arguments in json.loads(sys.argv[1]):
    sys.argv = ["fedlocal", *arguments]
    main()
"""


def write_inputs(folder: Path) -> None:
    """Write the experiment files, and 24 images of three classes."""
    (folder / "mine/experiment").mkdir(parents=True)
    for name, text in FILES.items():
        (folder / f"mine/experiment/{name}.yaml").write_text(f"# @package _global_\n{text}")
    x = (np.arange(24 * 3 * 8 * 8) ** 2 % 251).astype(np.uint8).reshape(24, 3, 8, 8)
    y = np.arange(24) % 3
    np.savez(folder / "images.npz", x_train=x, y_train=y, x_test=x[:9], y_test=y[:9])


def store(target: Path, tree: Path) -> None:
    """Write folders of one round with the code in `tree`, and the ends of runs of three."""
    commands = []
    for place, length in (("whole", ["rounds=3"]), (".", ["rounds=1", "checkpoint.keep=true"])):
        commands += [
            [*DATA, f"experiment={x}", *length, f"hydra.run.dir={place}/{x}"] for x in RUNS
        ]
        commands.append([*SWEEP, *length, f"hydra.sweep.dir={place}/sweep"])
    with TemporaryDirectory() as place:
        here = Path(place)
        write_inputs(here)
        _finish(_python(tree, here, COMMANDS, json.dumps(commands)))
        ends = {x: end_of(here / "whole" / x, KEYS) for x in (*RUNS, "sweep/0", "sweep/1")}
        (here / "ends.json").write_text(json.dumps(ends, indent=1) + "\n")
        # The second job of the sweep has not begun.
        for name in ("whole", "mine", "sweep/1"):
            shutil.rmtree(here / name)
        # This run was killed before it wrote its large model.
        for name in ("model.safetensors", "summary.json", "SHA256SUMS"):
            (here / "same_model" / name).unlink()
        ignored = shutil.ignore_patterns("*.png", "images.npz")
        shutil.copytree(here, target, ignore=ignored, dirs_exist_ok=True)


if __name__ == "__main__":
    with replace_stored(f"{sys.argv[1]}/extended_recipes") as folder:
        store(folder, Path(sys.argv[2]))
