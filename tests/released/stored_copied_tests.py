"""Interrupted runs whose clients version 0.9 also scored on their copies.

python -m tests.released.stored_copied_tests 20b5654 TREE

The command replaces `copied_tests/` in that release's archive.
"""

import json
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.released.stored import INTERRUPTED_LENGTH, _finish, _interrupt, _python, _start, end_of
from tests.support.released import replace_stored

RUN = f"dataset=synthetic model=logistic K=3 evaluate.clients=true {INTERRUPTED_LENGTH}".split()
SWEEP = ("-m", *RUN, "partition=iid", "redundancy=0.25", "seed=0,1,2")
KEYS = ("train_loss", "test_loss", "client_loss_mean")
SIMULATE = """
import torch
import fedlocal
from partitions import redundant
from partitions.statistics import credit
from strategies import local_sgd

def simulate(rounds, folder, **options):
    x = torch.arange(72, dtype=torch.float64).sin().reshape(36, 2)
    y = torch.arange(36) % 3
    model = torch.nn.Linear(2, 3).double()
    with torch.no_grad():
        model.weight.copy_(torch.arange(6).cos().reshape(3, 2))
        model.bias.zero_()
    split = redundant(y.numpy(), 4, seed=0, mu=0.25)
    clients = fedlocal.Clients(x, y, split.chunks, credit(split))
    result = fedlocal.simulate(
        model, clients, local_sgd(0.1, 2), rounds, batch_size=2, device="cpu", resume=folder,
        evaluate=fedlocal.Evaluate(clients=True), progress=False, **options,
    )
    return result.history[-1]["client_loss_mean"]
"""


def store(target: Path, tree: Path) -> None:
    """Write the folders with the code in `tree`, and the ends of uninterrupted runs."""
    with TemporaryDirectory() as place:
        here = Path(place)
        _finish(_start(tree, here, *SWEEP, "hydra.sweep.dir=whole/sweep"))
        calls = "simulate(2, 'python'); open('whole/end', 'w').write(repr(simulate(5, None)))"
        _finish(_python(tree, here, SIMULATE + calls))
        ends = {run: end_of(here / "whole" / run, KEYS) for run in ("sweep/1", "sweep/2")}
        ends["python"] = float((here / "whole/end").read_text())
        (here / "ends.json").write_text(json.dumps(ends, indent=1) + "\n")
        shutil.rmtree(here / "whole")
        _interrupt(_start(tree, here, *SWEEP, "hydra.sweep.dir=sweep"), here / "sweep/1")
        shutil.copytree(here, target, ignore=shutil.ignore_patterns("*.png"), dirs_exist_ok=True)


if __name__ == "__main__":
    with replace_stored(f"{sys.argv[1]}/copied_tests") as folder:
        store(folder, Path(sys.argv[2]))
