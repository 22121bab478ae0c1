"""Sweeps whose data function draws its split, with their test losses after three rounds.

python -m tests.released.stored_splits 78d0e80 TREE

The command replaces `splits/` in that release's archive.
"""

import json
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.released.stored import _finish, _start
from tests.support.data.splits import RUN, WAYS, read_losses, write_function
from tests.support.released import replace_stored

# The way to split, and the overrides of each sweep.
CASES = {
    "plain": ("seed_at_top", "seed=0,1"),
    "transformed": ("seed_at_top", "+dataset.noise=torch seed=1,2"),
    "unseeded_transform": ("seed_at_top", "+dataset.noise=numpy seed=1,2"),
    "unseeded": ("unseeded", "+dataset.noise=torch seed=1"),
    "seed_inside": ("seed_inside", "+dataset.noise=torch seed=1"),
    "own_generator": ("own_generator", "+dataset.noise=torch strategy=fedlocal.Method seed=1"),
    "streamed": ("seed_at_top", "+dataset.noise=torch dataset.stream=true seed=0,1"),
}
KEPT = ("origin.json", "partition.npz", "checkpoint/state.pt")


def prepare_sweep(case: str, folder: Path) -> list[str]:
    """Write the file of a case, and return its command without a length and a folder."""
    way, overrides = CASES[case]
    target = write_function(folder, way, *WAYS[way])
    return ["-m", *RUN, target, *overrides.split(), "dtype=float64", "checkpoint.keep=true"]


def store(target: Path, tree: Path) -> None:
    """Write the jobs after one round, as if interrupted, with the code in `tree`."""
    losses = {}
    with TemporaryDirectory() as place:
        here = Path(place)
        for case in CASES:
            command = prepare_sweep(case, here)
            _finish(_start(tree, here, *command, "rounds=1", f"hydra.sweep.dir={case}"))
            _finish(_start(tree, here, *command, "rounds=3", f"hydra.sweep.dir=whole/{case}"))
            losses[case] = read_losses(here / "whole" / case)
        for path in [path for name in KEPT for path in here.glob(f"*/*/{name}")]:
            copy = target / path.relative_to(here)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(path, copy)
        (target / "losses.json").write_text(json.dumps(losses, indent=1) + "\n")


if __name__ == "__main__":
    with replace_stored(f"{sys.argv[1]}/splits") as folder:
        store(folder, Path(sys.argv[2]))
