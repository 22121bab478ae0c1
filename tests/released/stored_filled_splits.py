"""Runs of 0.10 on splits that later releases draw differently.

python -m tests.released.stored_filled_splits 8fb1f4b TREE

The command replaces `filled_splits/` in that release's archive.
"""

import json
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.released.stored import SERVE, _finish, _python, end_of
from tests.released.stored_extended_recipes import COMMANDS
from tests.support.released import replace_stored

SMALL = "model=logistic K=12 H=2 batch_size=4 dtype=float64 device=cpu"
FILLED = f"{SMALL} dataset.limit=300 partition.alpha=0.001"
RUNS = {
    "filled": FILLED,
    "copies": f"{FILLED} redundancy=0.25",
    "prior": f"{FILLED} partition=dirichlet_prior",
    "numeric": f"{SMALL} dataset=quadratic model=linear partition=dirichlet lr=0.001",
    "unchanged": f"{SMALL} dataset.limit=300 partition.alpha=100",
    "two_gradients": f"{SMALL} dataset.limit=300 partition.alpha=100 strategy=fedsam",
}
ON_NODES = f"{FILLED} runtime=flower checkpoint.keep=true"


def store(target: Path, tree: Path) -> None:
    """Write folders of one round with the code in `tree`, and the ends of runs of three."""
    commands = [
        [*RUNS[name].split(), *length, f"hydra.run.dir={place}/{name}"]
        for place, length in (("whole", ["rounds=3"]), (".", ["rounds=1", "checkpoint.keep=true"]))
        for name in RUNS
    ]
    with TemporaryDirectory() as place:
        here = Path(place)
        _finish(_python(tree, here, COMMANDS, json.dumps(commands)))
        _finish(_python(tree, here, f"{SERVE}serve('{ON_NODES} rounds=1', 'nodes')"))
        ends = {name: end_of(here / "whole" / name) for name in RUNS}
        (here / "ends.json").write_text(json.dumps(ends, indent=1) + "\n")
        shutil.rmtree(here / "whole")
        shutil.copytree(here, target, ignore=shutil.ignore_patterns("*.png"), dirs_exist_ok=True)


if __name__ == "__main__":
    with replace_stored(f"{sys.argv[1]}/filled_splits") as folder:
        store(folder, Path(sys.argv[2]))
