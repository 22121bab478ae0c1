"""Checkpoints of version 0.6 for each way in which it read a `Dataset`.

python -m tests.released.stored_lazy_sets 78d0e80 TREE

The command replaces `lazy_sets/` in that release's archive.
"""

import sys
from pathlib import Path

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset, TensorDataset, default_collate

from tests.support.released import replace_stored

X, Y = torch.arange(30).double().view(10, 3) % 7 / 8, torch.arange(10) % 2


class Noisy(Dataset):
    def __init__(self, *seeds):
        self.generators = [*map(np.random.RandomState, seeds)]

    def __len__(self):
        return len(X)

    def __getitem__(self, row):
        return X[row] + sum(one.rand() for one in self.generators or [np.random]), Y[row]


def collate(examples):
    x, y = default_collate(examples)
    return {"input": x}, y


SETS = {
    "method_loaded": Noisy,
    "method_loaded_random_test": Noisy,
    "method_stream": lambda: Noisy(1, 2),
    "method_stream_tensors": lambda: TensorDataset(X, Y),
    "method_loader": lambda: DataLoader(Noisy(), 4, shuffle=True),
    "method_collated": lambda: DataLoader(Noisy(), 4, collate_fn=collate),
    "method_drop_last": lambda: DataLoader(Noisy(), 4, drop_last=True),
    "fedavg_loaded": Noisy,
    "fedavg_loaded_own_generator": lambda: Noisy(1),
    "fedavg_stream": lambda: Noisy(1, 2),
    "fedavg_stream_twins": lambda: Noisy(1, 1),
}


def train(name: str, folder: Path, rounds: int):
    """Run or resume one of the cases."""
    import fedlocal
    from strategies import fedavg

    model, create = torch.nn.Linear(3, 2, bias=False).double(), SETS[name]
    torch.nn.init.zeros_(model.weight)
    method = (fedavg if "fedavg" in name else fedlocal.Method)(0.1, epochs=1)
    return fedlocal.simulate(
        *(model, [create()] * 2, method, rounds, 3),
        test=(X, Y) if name == "method_loaded" else create(),
        stream="stream" in name,
        evaluate=fedlocal.Evaluate(clients=True, client_fraction=0.1),
        checkpoint=fedlocal.Checkpointing(every=1, keep=True),
        resume=folder / name,
        device="cpu",
    )


if __name__ == "__main__":
    sys.path.insert(0, sys.argv[2])
    with replace_stored(f"{sys.argv[1]}/lazy_sets") as target:
        for case in SETS:
            train(case, target, 2)
