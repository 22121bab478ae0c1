"""Label skew grows as alpha falls, also where most clients are filled or classes run out."""

from functools import partial

import numpy as np
import pytest

import partitions
from partitions.statistics import label_histogram

ALPHAS = 100, 10, 1, 0.1, 0.01, 0.001
SCHEMES = {
    "dirichlet": partitions.dirichlet,
    "self_balancing": partial(partitions.dirichlet, self_balancing=True),
    "niid_bench": partitions.niid_bench,
    "dirichlet_prior": partitions.dirichlet_prior,
    "per_example": partial(partitions.dirichlet_prior, per_example=True),
}
# Examples, classes and clients.
SIZES = (1440, 10, 64), (1440, 10, 1000), (10_000, 100, 100), (5000, 100, 1000)
IN_CI = [("dirichlet", size) for size in SIZES] + [("dirichlet_prior", size) for size in SIZES[2:]]


def compute_main_share(split, labels):
    counts = label_histogram(split, labels)
    return (counts.max(1) / counts.sum(1)).mean()


@pytest.mark.extended
@pytest.mark.parametrize(
    ("name", "size"),
    [
        pytest.param(name, size, marks=[pytest.mark.slow] * ((name, size) not in IN_CI))
        for name in SCHEMES
        for size in SIZES
    ],
    ids=str,
)
def test_the_share_of_the_main_class_never_falls_with_alpha(name, size):
    examples, classes, clients = size
    labels = np.arange(examples) % classes
    draw = partial(SCHEMES[name], labels, clients)
    shares = [
        np.mean([compute_main_share(draw(seed, alpha=alpha), labels) for seed in range(20)])
        for alpha in ALPHAS
    ]
    assert (np.maximum.accumulate(shares) - shares).max() <= 0.03 and shares[-1] > 0.75


def test_a_filled_client_gets_its_own_class_or_a_single_one():
    labels = np.arange(1440) % 10
    drawn, filled = (partitions.dirichlet(labels, 40, 0, 0.001, size) for size in (0, 10))
    small = [client for client, rows in enumerate(drawn) if len(rows) < 10]
    assert filled.num_filled == len(small) > 20 and drawn.num_filled == 0
    assert all({*drawn[client]} <= {*filled[client]} for client in small)
    # Only a client at the border between two classes' surpluses has both.
    assert sum(len({*labels[filled[client]]}) - 1 for client in small) < 10


def test_clients_of_a_quantity_skew_are_filled_with_all_classes():
    labels = np.arange(2000) % 10
    split = partitions.quantity(labels, 100, 0, alpha=0.01)
    assert split.num_filled > 80 and compute_main_share(split, labels) < 0.35


@pytest.mark.parametrize("wrap", [partitions.redundant, partitions.honest_only])
def test_a_wrapper_keeps_the_number_of_filled_clients(wrap):
    labels, base = np.arange(400) % 4, partial(partitions.dirichlet, alpha=0.001)
    assert wrap(labels, 12, 0, base=base).num_filled == base(labels, 12, 0).num_filled > 0
