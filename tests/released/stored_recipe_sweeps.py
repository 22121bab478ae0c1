"""Sweeps of version 0.5 over recipes that have changed since, stopped after their first job.

python -m tests.released.stored_recipe_sweeps 409c62e TREE

The command replaces `recipe_sweeps/` in that release's archive.
"""

import json
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.released.stored import _finish, _python, end_of
from tests.released.stored_extended_recipes import COMMANDS
from tests.support.released import replace_stored

FILES = {
    "speedup": "defaults: [stich_speedup, _self_]",
    "decay": "defaults: [fl_simulator_cifar10, _self_]\nrate: {factor: 0.5}",
}
SWEEPS = {
    "adagrad": "experiment=flamby_heart strategy=fedadagrad H=2 partition=iid",
    "speedup": "experiment=speedup H=2 batch_size=1 lr=0.1",
    "decay": "experiment=decay strategy=feddyn partition.alpha=6 participation=1 augment=none",
}
SHARED = (
    "-m hydra.searchpath=[file://mine] dataset=libsvm dataset.path=rows model=logistic K=2 rounds=2"
    " seed=0,1 dtype=float64 device=cpu"
)
KEYS = ("train_loss", "sim_seconds")


def write_inputs(folder: Path) -> None:
    """Write the experiment files, and 80 rows of two classes."""
    (folder / "mine/experiment").mkdir(parents=True)
    for name, text in FILES.items():
        (folder / f"mine/experiment/{name}.yaml").write_text(f"# @package _global_\n{text}\n")
    (folder / "rows").write_text("".join(f"{n % 2} 1:{n / 80} 2:{n % 4}\n" for n in range(80)))


def store(target: Path, tree: Path) -> None:
    """Write the sweeps with the code in `tree`, and the ends of their second jobs."""
    commands = [f"{SHARED} {line} hydra.sweep.dir={name}".split() for name, line in SWEEPS.items()]
    with TemporaryDirectory() as place:
        write_inputs(here := Path(place))
        _finish(_python(tree, here, COMMANDS, json.dumps(commands)))
        ends = {name: end_of(here / name / "1", KEYS) for name in SWEEPS}
        for name in SWEEPS:
            shutil.copytree(here / name / "0", target / name / "0")
            shutil.copy(here / name / "multirun.yaml", target / name)
        (target / "ends.json").write_text(json.dumps(ends, indent=1) + "\n")


if __name__ == "__main__":
    with replace_stored(f"{sys.argv[1]}/recipe_sweeps") as folder:
        store(folder, Path(sys.argv[2]))
