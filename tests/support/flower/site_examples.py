"""Examples of several forms, for the functions of sites and for a simulation of the same study."""

from dataclasses import replace

import numpy as np
import pandas as pd
import torch
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, Dataset

from fedlocal.data.loaders.custom import as_dataset

TRAIN, TEST = (12, 10, 9), (3, 4, 5)


class Rows(Dataset):
    def __init__(self, rows, noise=0.0):
        self.rows, self.noise = rows, noise

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        row = self.rows[index]
        return (row[0] + self.noise * torch.randn(3), row[1]) if self.noise else row


def labeled(labels=(0, 1), **attributes):
    """Return a set with these labels, and with attributes such as `class_to_idx`."""
    rows = Rows([(torch.arange(3.0).add(k).sin(), y) for k, y in enumerate([*labels] * 4)])
    vars(rows).update(attributes)
    return rows


def frame(columns):
    """Return a DataFrame with three named columns, and its labels."""
    return pd.DataFrame(np.arange(24.0).reshape(8, 3) / 10, columns=[*columns]), np.arange(8) % 2


def pad(rows):
    return {"x": pad_sequence([x for x, _ in rows], True), "y": torch.tensor([y for _, y in rows])}


def create_set(form, sites, sizes):
    """Return the examples of some sites, of which the last has a single class."""
    x = torch.cat([torch.arange(3.0 * sizes[k]).add(sizes[k]).sin().view(-1, 3) for k in sites])
    y = torch.cat([torch.arange(sizes[k]) % 2 * (k < 2) for k in sites])
    pairs = [*zip(x, y.tolist(), strict=True)]
    return {
        "arrays": (x.double(), y),
        "vectors": (x, x[:, :2] / 2),
        "loader": DataLoader(Rows(pairs, 0.1 * (sizes == TRAIN)), 8, drop_last=True),
        "triples": Rows([(a, -a, b) for a, b in pairs]),
        "padded": DataLoader(Rows([(a.expand(1 + b, 3), b) for a, b in pairs]), 8, collate_fn=pad),
    }[form]


def create_sets(form, sites):
    return create_set(form, sites, TRAIN), create_set(form, sites, TEST)


def pool(form):
    data = as_dataset(create_sets(form, range(3)), "pool")
    train, test = (np.repeat(range(3), sizes) for sizes in (TRAIN, TEST))
    return replace(data, client_ids=train, test_client_ids=test)


class Net(nn.Module):
    def __init__(self, input_shape, num_outputs, spectral=False):
        super().__init__()
        first = nn.Linear(3, 4)
        first = nn.utils.parametrizations.spectral_norm(first) if spectral else first
        self.layers = nn.Sequential(first, nn.BatchNorm1d(4), nn.Dropout(0.2), nn.Linear(4, 2))
        self.register_buffer("shift", torch.tensor(0.1))

    def forward(self, x, other=0):
        return self.layers(x + other / 2 + self.shift)


def classify(model, batch):
    return model(batch["x"].sum(1)), batch["y"]


def compute_loss(model, batch):
    return nn.functional.cross_entropy(*classify(model, batch))
