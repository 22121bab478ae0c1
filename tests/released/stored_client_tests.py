"""Interrupted runs whose clients version 0.7 did not score on their own parts of the test set.

python -m tests.released.stored_client_tests f736fdd TREE

The command replaces `client_tests/` in that release's archive.
"""

import json
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.released.stored import INTERRUPTED_LENGTH, _finish, _interrupt, _start, end_of
from tests.support.released import replace_stored

RUN = f"dataset=synthetic model=logistic K=3 evaluate.clients=true {INTERRUPTED_LENGTH}".split()
SWEEP = ("-m", *RUN, "partition=flwr", "partition.name=NaturalIdPartitioner", "seed=0,1,2")
COPIES = (*RUN, "partition=natural", "strategy=ri_sgd")
KEYS = ("train_loss", "test_loss", "client_loss_mean")


def store(target: Path, tree: Path) -> None:
    """Write the folders with the code in `tree`, and the ends of uninterrupted runs."""
    with TemporaryDirectory() as place:
        here = Path(place)
        _finish(_start(tree, here, *SWEEP, "hydra.sweep.dir=whole/sweep"))
        _finish(_start(tree, here, *COPIES, "hydra.run.dir=whole/copies"))
        ends = {run: end_of(here / "whole" / run, KEYS) for run in ("sweep/1", "sweep/2", "copies")}
        (here / "ends.json").write_text(json.dumps(ends, indent=1) + "\n")
        shutil.rmtree(here / "whole")
        _interrupt(_start(tree, here, *SWEEP, "hydra.sweep.dir=sweep"), here / "sweep/1")
        _interrupt(_start(tree, here, *COPIES, "hydra.run.dir=copies"), here / "copies")
        shutil.copytree(here, target, ignore=shutil.ignore_patterns("*.png"), dirs_exist_ok=True)


if __name__ == "__main__":
    with replace_stored(f"{sys.argv[1]}/client_tests") as folder:
        store(folder, Path(sys.argv[2]))
