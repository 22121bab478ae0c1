"""Files of users that split numbered rows with random labels, each in another way."""

import csv
import json
import random
from pathlib import Path

import numpy as np
import torch
from torch.utils.data import Subset

ROWS = """
import random
import numpy as np, torch
from torch.utils.data import DataLoader, Dataset, Subset, random_split

LABELS = np.random.RandomState(1).randint(4, size=60)


class Rows(Dataset):
    def __init__(self, noise):
        self.noise = noise

    def __len__(self):
        return 60

    def __getitem__(self, row):
        draw = {"none": float, "torch": lambda: torch.rand(()).item(), "numpy": np.random.rand}
        return torch.tensor([row / 64, draw[self.noise]()]), int(LABELS[row])


def cut(order, noise):
    order = [*map(int, order)]
    return Subset(Rows(noise), order[:40]), Subset(Rows(noise), order[40:])


def shuffle(order):
    random.shuffle(order)
    return order
"""
DRAW = "return tuple(random_split(Rows(noise), [40, 20]))"
# The line at the top of each file, and the body of its function.
WAYS = {
    "unseeded": ("", DRAW),
    "seed_at_top": ("torch.manual_seed(42)", DRAW),
    "seed_inside": ("", f"torch.manual_seed(0); {DRAW}"),
    "seed_in_helper": ("import seeding", DRAW),
    "helper_inside": ("", f"import seeding; {DRAW}"),
    "numpy": ("", "return cut(np.random.permutation(60), noise)"),
    "shuffled_list": ("ORDER = [*range(60)]", "return cut(shuffle(ORDER), noise)"),
    "own_generator": ("RNG = np.random.RandomState(3)", "return cut(RNG.permutation(60), noise)"),
    "split_at_top": ("ORDER = torch.randperm(60)", "return cut(ORDER, noise)"),
    "loaders": ("", "return tuple(DataLoader(one, 20) for one in cut(torch.randperm(60), noise))"),
}
RUN = "dataset=own model=logistic partition=iid K=2 H=1 batch_size=0 device=cpu".split()


def write_function(folder: Path, name: str, top: str, body: str) -> str:
    """Write a file with the function `load`, and return the override that names it."""
    code = f'{ROWS}\n\n{top}\n\n\ndef load(noise="none"):\n    {body}\n'
    (folder / f"{name}.py").write_text(code, newline="\n")
    (folder / "seeding.py").write_text("import torch\n\ntorch.manual_seed(7)\n")
    return f"dataset._target_={name}.load"


def number_rows(x) -> list[int]:
    """Return the number of each row of inputs."""
    return [round(float(x[at][0]) * 64) for at in range(len(x))]


def watch_rows(monkeypatch) -> None:
    """Let each job that starts or resumes add the rows of its sets to a file in its folder."""
    from fedlocal.jobs import run

    write_data = run.write_initial_files

    def watch(job, origin, record, folder, is_single_run):
        sim = job.simulation
        pool = number_rows(sim.clients.x)
        sets = {"train": [pool[at] for at in sim.clients.held]}
        for name in ("test", "validation"):
            if (one := getattr(sim, name)) is not None:
                sets[name] = number_rows(getattr(one, "source", one).x)
        if sim.client_test is not None:
            held_out = number_rows(sim.client_test.x)
            sets["clients"] = [held_out[at] for rows in sim.client_test.rows for at in rows]
        with (folder / "rows.jsonl").open("a") as file:
            print(json.dumps(sets), file=file)
        write_data(job, origin, record, folder, is_single_run)

    monkeypatch.setattr(run, "write_initial_files", watch)


def read_sets(folder: Path) -> list[dict[str, set[int]]]:
    """Return the rows that `watch_rows` has seen at each start of a run."""
    lines = (folder / "rows.jsonl").read_text().splitlines()
    return [{name: {*rows} for name, rows in json.loads(line).items()} for line in lines]


def read_losses(sweep: Path) -> list[float]:
    """Return the last test loss of each job."""
    tables = [path.read_text().splitlines() for path in sorted(sweep.glob("*/metrics.csv"))]
    return [float([*csv.DictReader(lines)][-1]["test_loss"]) for lines in tables]


def split_plainly(file: Path, seed: int = 0, calls: int = 1) -> dict[str, set[int]]:
    """Return the rows that a plain script gets from the last of its calls."""
    random.seed(seed)
    np.random.seed(seed)
    torch.manual_seed(seed)
    names = {}
    exec(file.read_text().replace("import seeding", "torch.manual_seed(7)"), names)
    sets = [names["load"]() for _ in range(calls)][-1]
    train, test = (one.indices if isinstance(one, Subset) else one.dataset.indices for one in sets)
    return {"train": {*train}, "test": {*test}}
