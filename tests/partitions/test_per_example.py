"""FedMLB's split, in which a client's prior weights each remaining example."""

import numpy as np
import pytest

from partitions import dirichlet_prior

LABELS = np.repeat(np.arange(10), 20)
DRAWS = 300


def draw_one_by_one(seed):
    rng, is_free = np.random.default_rng(seed), np.ones(len(LABELS))
    for _ in range(10):
        weights, held = rng.dirichlet([0.3] * 10)[LABELS], []
        for _ in range(20):
            edges = np.cumsum(weights * is_free)
            held.append(np.searchsorted(edges, rng.random() * edges[-1]))
            is_free[held[-1]] = 0
        yield held


def count_classes(split):
    return np.array([[len({*LABELS[held]}) for held in split(seed)] for seed in range(DRAWS)])


@pytest.mark.extended
@pytest.mark.parametrize("per_example", [True, False])
def test_each_client_holds_as_many_classes_as_with_single_draws(per_example):
    ours = count_classes(lambda seed: dirichlet_prior(LABELS, 10, seed, 3, per_example=per_example))
    expected = count_classes(draw_one_by_one)
    error = np.sqrt((ours.var(0) + expected.var(0)) / DRAWS)
    assert (abs(ours.mean(0) - expected.mean(0)) < 4 * error).all() == per_example


@pytest.mark.parametrize("alpha", [1e-9, 1e9])
def test_every_example_is_assigned_once(alpha):
    split = [*dirichlet_prior(LABELS, 7, 0, alpha, per_example=True)]
    assert sorted(np.concatenate(split)) == [*range(200)] and {*map(len, split)} == {28, 29}
