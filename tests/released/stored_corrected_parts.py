"""Unfinished runs of `corrected_parts.py`, and the ends of uninterrupted ones.

python -m tests.released.stored_corrected_parts 409c62e TREE

The command replaces `corrected_parts/` in that release's archive.
"""

import json
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.released.stored import ENDS, _finish, _interrupt, _python, _start, end_of
from tests.support.released import replace_stored

PARTS = Path(__file__).with_name("corrected_parts.py")
RUN = (
    "dataset=digits model=logistic strategy=fedavg K=2 H=2 rounds=40 dtype=float64 device=cpu"
    " checkpoint.every=1 ++uplink._target_=corrected_parts.build_uplink"
).split()
PROGRAM = """
import json
from corrected_parts import CASES, train
for case in CASES:
    train(case, 2, case)
with open("ends.json", "w") as file:
    json.dump({case: train(case, 6) for case in CASES}, file)
"""


def store(target: Path, tree: Path) -> None:
    """Write the folders with the code in `tree`."""
    with TemporaryDirectory() as place:
        here = Path(place)
        shutil.copy(PARTS, here)
        _finish(_python(tree, here, PROGRAM))
        _finish(_start(tree, here, "-m", *RUN, "seed=0,1", "hydra.sweep.dir=whole"))
        ends = json.loads((here / "ends.json").read_text())
        ends |= {f"sweep/{seed}": end_of(here / f"whole/{seed}", ENDS) for seed in (0, 1)}
        (here / "ends.json").write_text(json.dumps(ends, indent=1) + "\n")
        sweep = _start(tree, here, "-m", *RUN, "seed=0,1", "hydra.sweep.dir=sweep")
        _interrupt(sweep, here / "sweep/0")
        ignored = shutil.ignore_patterns("whole", "*.py", "*.png", "__pycache__")
        shutil.copytree(here, target, ignore=ignored, dirs_exist_ok=True)


if __name__ == "__main__":
    with replace_stored(f"{sys.argv[1]}/corrected_parts") as folder:
        store(folder, Path(sys.argv[2]))
