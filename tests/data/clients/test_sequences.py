"""A client's sequence of batches is the same however it is cut into rounds."""

from dataclasses import fields
from itertools import pairwise
from unittest.mock import patch

import numpy as np
import pytest
import torch

from fedlocal import Clients
from fedlocal.data.clients import sequences
from fedlocal.data.clients.loaders import LoaderClients
from fedlocal.data.clients.sequences import BatchSequences
from fedlocal.data.lazy.loader_options import LoaderOptions
from tests.support.data.batch_order import ORDERS, SEED, take_batches


def create_client(*lengths):
    rows = np.arange(sum(lengths))
    chunks = tuple(np.split(rows, np.cumsum(lengths)[:-1]))
    return Clients(torch.zeros(len(rows), 1), torch.zeros(len(rows)), (chunks,), np.ones(1))


def draw_in_pieces(clients, width, order, smallest_half=0):
    """Return 600 batches, after checking that other cuts and a new process give the same."""
    given = clients, width, order, SEED, smallest_half
    cached = BatchSequences(*given)
    whole = cached.draw(0, 0, 600)
    for first, end in pairwise([0, 1, 2, 9, 128, 129, 511, 600]):
        for source in (cached, BatchSequences(*given)):
            np.testing.assert_array_equal(source.draw(0, first, end - first), whole[first:end])
    return whole


@pytest.mark.extended
@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize(("size", "width"), [(3, 4), (5, 4), (256, 1), (257, 4), (1500, 600)])
def test_the_batches_are_those_of_a_plain_loop(order, size, width):
    expected = take_batches(order, 0, 600, size=size, width=width)
    np.testing.assert_array_equal(draw_in_pieces(create_client(size), width, order), expected)


@pytest.mark.parametrize("order", ORDERS)
def test_each_chunk_gives_its_quota_independently(order):
    batches = draw_in_pieces(create_client(12, 12, 6), 4, order)
    assert (batches // 12 == [0] * 4 + [1] * 4 + [2] * 2).all()
    assert (batches[:, :4] == batches[:, 4:8] - 12).mean() < 0.12
    are_passes = (np.sort(batches.reshape(-1, 30)) == np.arange(30)).all()
    assert are_passes == (order == "epoch")


@pytest.mark.parametrize("lengths", [(1,), (4,), (7,), (19,), (16, 8)])
def test_two_batches_of_a_step_keep_their_sizes_and_are_disjoint_in_an_epoch(lengths):
    clients = create_client(*lengths)
    (usual,) = clients.cohort_pairs(np.array([0]), np.array([600]), 4, SEED, 0)
    assert draw_in_pieces(clients, 4, "replacement", smallest_half=1).shape == usual.shape
    pairs = draw_in_pieces(clients, 4, "epoch", smallest_half=1)
    assert pairs.shape == usual.shape
    assert {len({*row}) for row in pairs} == {len({*usual[0]})}


@pytest.mark.parametrize(
    ("order", "replacement", "shares"),
    [
        ("epoch", True, [0, 0.1, 0.1, 0.2, 0.6]),
        ("replacement", True, [0, 0.1, 0.1, 0.2, 0.6]),
        ("epoch", False, [0, 0.25, 0.25, 0.25, 0.25]),
    ],
)
def test_a_weighted_sampler_keeps_its_probabilities(order, replacement, shares):
    plain = {one.name: getattr(create_client(5), one.name) for one in fields(Clients)}
    options = LoaderOptions(None, 2, False, np.array([0.0, 1, 1, 2, 6]), replacement=replacement)
    batches = draw_in_pieces(LoaderClients(**plain, options=(options,)), 32, order)
    np.testing.assert_allclose(np.bincount(batches.ravel()) / 1200, shares, atol=0.04)


@pytest.mark.extended
@pytest.mark.parametrize(("order", "blocks"), [("epoch", 1), ("replacement", 4)])
def test_single_steps_of_a_large_client_share_their_draws(order, blocks, monkeypatch):
    monkeypatch.setattr(sequences, "_MAX_CACHED_CLIENTS", 0)
    source = BatchSequences(create_client(10**6), 1, order, SEED)
    with patch.object(
        sequences, "create_generator", side_effect=sequences.create_generator
    ) as generator:
        rows = {source.draw(0, step, 1).item() for step in range(2000)}
    assert generator.call_count == blocks
    assert len(rows) > 1990 and max(rows) > 990_000
