"""Schemes and statistics that go through the examples in blocks, of whatever size."""

import numpy as np
import pytest

from partitions import _assignment, natural, quantity, statistics

LABELS = np.random.default_rng(0).integers(-3, 200, 700)


@pytest.fixture(params=[1, 7, 64, 1000], autouse=True)
def block(request, monkeypatch):
    for module in (_assignment, statistics):
        monkeypatch.setattr(module, "BLOCK", request.param)


@pytest.mark.parametrize("ids", [LABELS, LABELS.astype(str)])
def test_each_id_is_a_client(ids):
    values = np.unique(ids)
    expected = [np.flatnonzero(ids == value).tolist() for value in values]
    assert [held.tolist() for held in natural(ids, len(values), seed=0)] == expected


@pytest.mark.extended
@pytest.mark.parametrize("clients", [1, 9, 128, 129])
def test_counts_of_large_and_small_clients(clients):
    split = quantity(LABELS, clients, seed=0, min_size=1)
    expected = [(LABELS[held, None] == np.unique(LABELS)).sum(0).tolist() for held in split]
    assert statistics.label_histogram(split, LABELS).tolist() == expected
    assert statistics.multiplicity(split).tolist() == [1] * len(LABELS)
