"""A small classification problem in float64, and the files of the manual's gallery."""

from importlib import import_module

import torch
from torch import nn

import fedlocal

SIZES, BATCH, SEED = (11, 30, 17, 24), 6, 3


def load_example(name):
    return import_module(f"examples.{name}")


def draw_examples(count, seed, shape=(5,)):
    rng = torch.Generator().manual_seed(seed)
    x = torch.randn(count, *shape, generator=rng, dtype=torch.float64)
    return x, (x.flatten(1)[:, :3] + seed % 2 * torch.tensor([1, 0, 0])).argmax(1)


def draw_clients(shape=(5,)):
    return [draw_examples(size, k, shape) for k, size in enumerate(SIZES)]


TEST = draw_examples(40, 10)


def create_mlp(*middle, width=8):
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(5, width), *middle, nn.Tanh(), nn.Linear(width, 3)).double()


def run(method, model=None, clients=None, rounds=3, **settings):
    defaults = {"test": TEST, "seed": SEED, "device": "cpu", "progress": False, "batch_size": BATCH}
    model, clients = model or create_mlp(), clients or draw_clients()
    return fedlocal.simulate(model, clients, method, rounds, **defaults | settings)


def read_column(result, name):
    return [row[name] for row in result.history]


def drop_times(result):
    return [{k: v for k, v in row.items() if k != "wall_seconds"} for row in result.history]


def assert_close(found, expected, atol=1e-13):
    torch.testing.assert_close(found, expected, rtol=0, atol=atol)
