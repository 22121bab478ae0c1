"""An interrupted run and sweep on data whose clients version 0.4 did not use.

python -m tests.released.stored_named_clients 5e9bdec TREE

The command replaces `named_clients/` in that release's archive.
"""

import json
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

from tests.released.stored import ENDS, _finish, _interrupt, _start, end_of
from tests.support.released import replace_stored

RUN = (
    "dataset=npz dataset.path=sites.npz model=logistic H=2 batch_size=4 rounds=16 dtype=float64"
    " device=cpu evaluate.every=16 checkpoint.every=1"
).split()
KEYS = (*ENDS, "num_parameters", "partition_sha256")


def write_sites(path: Path) -> None:
    """Write 120 examples of three hospitals and two classes, each with a second spelling."""
    rows = np.arange(120)
    x, y = np.stack([rows % 7, rows % 11], 1) / 8, np.array(["ill", "well", "well "])[rows % 3]
    sites = np.array(["Bern", "Bern ", "Chur", "Genf"])[rows % 4]
    np.savez(path, x_train=x, y_train=y, x_test=x[:20], y_test=y[:20], client_ids=sites)


def store(target: Path, tree: Path) -> None:
    """Write the folders with the code in `tree`, and the ends of uninterrupted runs."""
    with TemporaryDirectory() as place:
        here = Path(place)
        write_sites(here / "sites.npz")
        _finish(_start(tree, here, "-m", *RUN, "seed=0,1", "hydra.sweep.dir=whole"))
        ends = [end_of(here / f"whole/{seed}", KEYS) for seed in (0, 1)]
        (here / "ends.json").write_text(json.dumps(ends, indent=1) + "\n")
        shutil.rmtree(here / "whole")
        _interrupt(_start(tree, here, *RUN, "hydra.run.dir=run"), here / "run")
        sweep = _start(tree, here, "-m", *RUN, "seed=0,1", "hydra.sweep.dir=sweep")
        _interrupt(sweep, here / "sweep/0")
        (here / "sites.npz").unlink()
        shutil.copytree(here, target, ignore=shutil.ignore_patterns("*.png"), dirs_exist_ok=True)


if __name__ == "__main__":
    with replace_stored(f"{sys.argv[1]}/named_clients") as folder:
        store(folder, Path(sys.argv[2]))
