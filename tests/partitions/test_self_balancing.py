"""`dirichlet(self_balancing=True)` against the rule of NIID-Bench, MOON, FedNova and PFLlib."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from partitions import dirichlet
from partitions.statistics import label_histogram, sizes

pytestmark = pytest.mark.extended

CIFAR = np.arange(50_000) % 10
DRAWS = 100


def published_counts(rng, num_clients, alpha, least):
    """Return counts [K, 10] for CIFAR-10: mask full clients, round down, redraw small clients."""
    while True:
        counts = np.zeros((num_clients, 10), dtype=int)
        for label in range(10):
            shares = rng.dirichlet([alpha] * num_clients)
            shares[counts.sum(axis=1) >= 50_000 / num_clients] = 0
            cuts = np.floor(5000 * shares.cumsum() / shares.sum())[:-1]
            counts[:, label] = np.diff([0, *cuts, 5000])
        if counts.sum(axis=1).min() >= least:
            return counts


def summary(counts):
    """Return statistics of sizes and skew, and the holders of the first and of the last class."""
    held = counts.sum(axis=1)
    skew = np.abs(counts / held[:, None] - 0.1).sum(axis=1).mean()
    # Rounding the cuts down gives the last client single examples of classes; we round to nearest.
    holds = counts > 1
    return held.max(), held.min(), held.std(), skew, holds.sum(), *holds.sum(axis=0)[[0, -1]]


def counts_of(labels, num_clients, seed, alpha, min_size=10):
    return label_histogram(dirichlet(labels, num_clients, seed, alpha, min_size, True), labels)


@pytest.mark.parametrize(
    ("num_clients", "alpha"), [(10, 0.5), pytest.param(16, 0.1, marks=pytest.mark.slow), (20, 0.1)]
)
def test_the_statistics_are_those_of_the_published_rule(num_clients, alpha):
    rng = np.random.default_rng(0)
    ours = np.array([summary(counts_of(CIFAR, num_clients, s, alpha)) for s in range(DRAWS)])
    theirs = np.array([summary(published_counts(rng, num_clients, alpha, 10)) for _ in range(400)])
    error = np.sqrt(ours.var(axis=0) / len(ours) + theirs.var(axis=0) / len(theirs))
    assert (np.abs(ours.mean(axis=0) - theirs.mean(axis=0)) < 3.5 * error).all()


@pytest.mark.parametrize(("capped", "largest"), [(True, 5500), (False, 7700)])
def test_the_cap_shrinks_the_largest_client(capped, largest):
    found = [sizes(dirichlet(CIFAR, 20, s, 0.1, self_balancing=capped)).max() for s in range(30)]
    assert abs(np.mean(found) - largest) < 3 * np.std(found) / np.sqrt(len(found))


@given(
    labels=st.lists(st.integers(0, 6), min_size=12, max_size=200).map(np.array),
    num_clients=st.integers(1, 12),
    seed=st.integers(0, 2**32),
    alpha=st.floats(5e-324, 1.7e308),
)
def test_a_full_client_gets_no_further_class(labels, num_clients, seed, alpha):
    split = dirichlet(labels, num_clients, seed, alpha, 0, self_balancing=True)
    assert sorted(np.concatenate(split).tolist()) == list(range(len(labels)))
    counts = label_histogram(split, labels)
    before = counts.cumsum(axis=1) - counts
    assert not counts[before * num_clients >= len(labels)].any()


@pytest.mark.parametrize("alpha", [1e-9, 5e-324])
def test_a_tiny_alpha_gives_each_class_to_a_random_client_with_room(alpha):
    labels = np.arange(100) % 5
    draws = np.array([counts_of(labels, 5, seed, alpha, min_size=0) for seed in range(200)])
    # One class fills a client exactly, so every draw is a permutation, and all are equally likely.
    assert (draws.max(axis=1) == 20).all() and (draws.max(axis=2) == 20).all()
    assert np.abs(draws.mean(axis=0) / 20 - 0.2).max() < 0.1
