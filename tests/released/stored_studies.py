"""Tuned sweeps, runs with a best round, and a site that has spent a part of its privacy budget.

`add.py` runs this file with the code of a release, and passes the folder for them and its tree.
No run states its interval of evaluations, and an evaluation costs more than a round.
"""

import json
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.released.stored import ENDS, KILL, _finish, _python, end_of
from tests.released.stored_extended_recipes import COMMANDS

ROUNDS = 40
RUN = (
    "dataset=synthetic model=logistic K=3 H=1 batch_size=2 dtype=float64 device=cpu"
    f" rounds={ROUNDS} checkpoint.every=10"
)
TUNED = f"-m {RUN} strategy=fedavg lr=0.001,0.03 tune=lr tune_seeds=1 seed=0"
BEST = f"{RUN} lr=3 dataset.validation_fraction=0.2 checkpoint.best=validation_loss"
# The commands of the finished folders.
FINISHED = (
    f"{TUNED} hydra.sweep.dir=grown",
    "resume=grown lr=0.001,0.01,0.03 seed=0,1",
    f"{BEST} hydra.run.dir=best",
)
# The commands that are killed in round 15 of their first run.
UNFINISHED = (
    f"{TUNED} hydra.sweep.dir=unfinished",
    f"{BEST} hydra.run.dir=unfinished_best",
    f"{RUN} hydra.run.dir=unfinished_run",
)
SIMULATE = f"""
import torch
from torch import nn
import fedlocal, strategies

CALLS = {{"strategy": strategies.fedavg(0.05, 1), "method": fedlocal.Method(lr=0.05, period=1)}}

def simulate(name, folder):
    x = (torch.arange(160, dtype=torch.float64).square() % 37 / 16 - 1).reshape(2, 40, 2)
    model = nn.Linear(2, 3).double()
    nn.init.zeros_(model.weight), nn.init.zeros_(model.bias)
    clients = [(part, (torch.arange(40) + k) % 3) for k, part in enumerate(x)]
    return fedlocal.simulate(
        model, clients, CALLS[name], {ROUNDS}, 1, device="cpu", resume=folder,
        checkpoint=fedlocal.Checkpointing(10)
    )
"""
SITE_EPSILON = 20
SITE_RUN = "privacy=example privacy.noise=2 rounds=2"
DEPLOY = f"""
from pathlib import Path
from tests.support.flower.ruled_lab import RuledLab, write_budget

lab = RuledLab(Path("lab"))
lab.set_rules(write_budget({SITE_EPSILON}))
lab.run({SITE_RUN!r})
"""


def store(target: Path, tree: Path) -> None:
    """Write the folders with the code in `tree`, and the ends of uninterrupted runs."""
    with TemporaryDirectory() as place:
        here = Path(place)

        def run(*commands: str, before: str = "") -> None:
            arguments = json.dumps([one.split() for one in commands])
            _finish(_python(tree, here, before + COMMANDS, arguments))

        run(*FINISHED, f"{TUNED} hydra.sweep.dir=whole/tuned", f"{RUN} hydra.run.dir=whole/run")
        ends = {
            path.parent.relative_to(here / "whole").as_posix(): end_of(path.parent, ENDS)
            for path in sorted(here.glob("whole/**/summary.json"))
        }
        (here / "ends.json").write_text(json.dumps(ends, indent=1) + "\n")
        for command in UNFINISHED:
            run(command, before=KILL.format(15))
        for name in ("strategy", "method"):
            call = f"simulate({name!r}, 'calls/{name}')"
            _finish(_python(tree, here, KILL.format(15) + SIMULATE + call))
        _finish(_python(tree, here, DEPLOY))
        shutil.move(here / "lab/west", here / "site")
        ignored = shutil.ignore_patterns("*.png", "*.pdf", "*.svg", "*.html", "whole", "lab")
        shutil.copytree(here, target, ignore=ignored, dirs_exist_ok=True)


if __name__ == "__main__":
    store(Path(sys.argv[1]), Path(sys.argv[2]))
