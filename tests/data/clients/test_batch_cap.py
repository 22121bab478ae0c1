"""A batch with copies has at most 1.25 batch_size (1 + mu K) examples, and stays unbiased."""

import pickle
from copy import deepcopy
from dataclasses import replace
from fractions import Fraction
from functools import partial

import numpy as np
import pytest
import torch

from fedlocal import Clients, Method, simulate
from fedlocal.data.clients.batches import plan_batch_pairs, plan_batches
from fedlocal.data.clients.clients import compute_batch_cap, has_capped_batches
from fedlocal.data.clients.loaders import LoaderClients
from fedlocal.data.clients.sequences import BatchSequences
from fedlocal.data.held_out import hold_out_client_examples
from partitions import Partition, dirichlet, honest_only, redundant
from partitions.statistics import credit
from partitions.storage import load_npz, save_npz
from strategies import local_sgd

# With mu = 0.25 and batches of 4, the cap is 15.
SKEWED = (1, 2, 17, 60, 80, 80, 80, 80)
# With mu = 0.05 and batches of 1, the cap is 2, and the first client has 13 chunks.
SPLINTERED = (*[2] * 12, *[72] * 8)


def split_rows(sizes):
    return np.split(np.arange(sum(sizes)), np.cumsum(sizes)[:-1])


def remove_batch_cap(clients):
    chunks = type(clients.chunks)(clients.chunks)
    chunks.mu = np.inf
    return replace(clients, chunks=chunks)


def build_clients(sizes, mu):
    """Return clients with these numbers of own examples; an example's target is its index."""
    base = Partition.from_chunks([rows] for rows in split_rows(sizes))
    split = redundant(np.zeros(sum(sizes), int), len(sizes), 0, mu, lambda *_: base)
    y = torch.arange(float(sum(sizes)))[:, None]
    return Clients(torch.ones_like(y), y, split.chunks, credit(split))


def draw(clients, way, client, size, steps):
    """Return batches [steps, b] from one of the samplers; of a pair, the second batch."""
    rng = np.random.default_rng(0)
    if way == "round":
        return clients.batches(client, steps, size, 0, 0)
    if way == "pairs":
        return clients.cohort_pairs(np.array([client]), np.array([steps]), size, 0, 0)[0][:, 1::2]
    if way == "epoch pairs":
        return BatchSequences(clients, size, "epoch", 0, 1).draw(client, 0, steps)[:, 1::2]
    if way == "loader":
        fields = clients.x, clients.y, clients.chunks, clients.counts
        clients = LoaderClients(*fields, options=(None,) * len(clients))
    if way in ("method", "loader"):
        return clients.draw_round_batches(client, steps, size, rng)
    return BatchSequences(clients, size, way, 0).draw(client, 0, steps)


WAYS = ("round", "epoch", "replacement", "pairs", "epoch pairs", "method", "loader")


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(
    ("sizes", "mu", "size", "client", "cap"),
    [*((SKEWED, 0.25, 4, client, 15) for client in range(3)), (SPLINTERED, 0.05, 1, 0, 2)],
)
def test_capped_batches_weight_examples_as_the_full_batch_does(way, sizes, mu, size, client, cap):
    clients, steps = build_clients(sizes, mu), 4000
    batches = draw(clients, way, client, size, steps)
    assert batches.shape == (steps, cap)
    held = clients.examples(client)
    assert {*batches.ravel().tolist()} == {*held.tolist()}
    # An example's frequency is its weight in the expected gradient.
    counts = np.bincount(batches.ravel())
    for rows in (*clients.chunks[client], *held[:, None]):
        expected = steps * cap * len(rows) / len(held)
        assert abs(counts[rows].sum() - expected) < 5 * np.sqrt(expected)
    for chunk in clients.chunks[client]:
        assert np.isin(batches, chunk).sum(1).min() >= cap * len(chunk) // len(held)
    assert way == "replacement" or np.diff(np.sort(batches)).all()


@pytest.mark.parametrize(("plan", "batches"), [(plan_batches, 1), (plan_batch_pairs, 2)])
def test_each_stratum_is_within_one_example_of_the_common_rate(plan, batches):
    rng = np.random.default_rng(0)
    for _ in range(300):
        sizes = [1, 3, *2 ** rng.integers(8, size=rng.integers(30))]
        cap = int(rng.integers(1, sum(sizes) // batches))
        strata = plan(split_rows(sizes), 1, cap)
        assert sorted(np.concatenate([rows for rows, _ in strata])) == [*range(sum(sizes))]
        assert sum(quota for _, quota in strata) == cap
        for rows, quota in strata:
            assert 0 < batches * quota <= len(rows)
            assert abs(len(rows) - quota * sum(sizes) / cap) < 1


@pytest.mark.parametrize("mu", ["0.01", "0.1", "0.125", "0.2", "0.25", "0.5", "0.9"])
@pytest.mark.parametrize("count", [2, 7, 16, 64])
def test_the_cap_follows_the_formula(mu, count):
    base = dirichlet(np.arange(1437) % 10, count, 0, alpha=0.1)
    clients = build_clients([*map(len, base)], float(mu))
    for size in (1, 8, 32):
        cap = int(Fraction(5, 4) * size * (1 + Fraction(mu) * count))
        assert compute_batch_cap(clients, 0, size) == cap
        uncapped = remove_batch_cap(clients).widths(size)
        assert np.array_equal(clients.widths(size), np.minimum(uncapped, cap))


@pytest.mark.parametrize(
    ("sizes", "mu", "cap"),
    [((10, 390), 0.25, 15), ((5, 5, 5, 385), 0.5, 30), (SKEWED, 0.2, 26), ((50, 350), 0.9, 20)],
)
def test_the_cap_of_plain_chunks_follows_their_copies(sizes, mu, cap):
    clients = build_clients(sizes, mu)
    assert replace(clients, chunks=(*clients.chunks,)).widths(8)[0] == cap


def test_the_stated_mu_sets_the_cap_where_all_clients_hold_everything(tmp_path):
    scheme = partial(redundant, mu=0.9, base=lambda *_: Partition(split_rows([50, 350])))
    labels = np.zeros(400, int)
    split = scheme(labels, 2, 0)
    assert [*map(len, split)] == [400, 400]
    save_npz(tmp_path / "split.npz", split)
    y = torch.zeros(400, 1)
    for one in (
        split,
        pickle.loads(pickle.dumps(split)),
        load_npz(tmp_path / "split.npz"),
        honest_only(labels, 2, 0, base=scheme),
    ):
        clients = Clients(y, y, one.chunks, credit(one))
        trained, _ = hold_out_client_examples(clients, 0.2, 0)
        assert [same.widths(32)[0] for same in (clients, deepcopy(clients), trained)] == [112] * 3


@pytest.mark.parametrize("way", WAYS)
def test_batches_within_the_cap_and_full_batches_keep_their_draws(way):
    clients = build_clients(SKEWED, 0.25)
    uncapped = remove_batch_cap(clients)
    for client, size in [(3, 4), (7, 4), (0, None), (0, 101)]:
        assert np.array_equal(*(draw(one, way, client, size, 9) for one in (clients, uncapped)))
    assert draw(uncapped, way, 0, 4, 1).size == (50 if "pairs" in way else 101)


def test_the_cap_acts_only_on_skewed_mini_batches_with_copies():
    clients = build_clients(SKEWED, 0.25)
    assert has_capped_batches(clients, 4) and not has_capped_batches(clients, None)
    assert hold_out_client_examples(clients, 0.2, 0)[0].widths(4).max() == 15
    equal = build_clients([50] * 8, 0.25)
    assert equal.replication == 3 and not has_capped_batches(equal, 4)
    disjoint = Clients(equal.x, equal.y, (tuple(split_rows([1, 399])),), np.ones(1))
    for one in (build_clients(SKEWED, 0), build_clients([400], 0.25), disjoint):
        assert one.replication is None and not has_capped_batches(one, 4)


@pytest.mark.extended
def test_a_resume_refuses_another_cap_on_the_same_chunks(tmp_path):
    model = torch.nn.Linear(1, 1)
    options = {"strategy": local_sgd(0.1, 1), "loss": torch.nn.MSELoss(), "resume": tmp_path}
    for rounds in (1, 2):
        simulate(model, build_clients((50, 350), 0.9), rounds=rounds, **options)
    with pytest.raises(ValueError, match="another run"):
        simulate(model, build_clients((50, 350), 0.95), rounds=3, **options)


@pytest.mark.extended
@pytest.mark.parametrize("order", ["round", "epoch", "replacement"])
def test_both_kinds_of_method_train_and_count_capped_batches(order):
    clients = build_clients(SKEWED, 0.25)
    model = torch.nn.Linear(1, 1, bias=False)
    run = partial(simulate, model, clients, rounds=1, loss=torch.nn.MSELoss(), batch_order=order)
    for method in (local_sgd(0.5, 1, weights="examples"), Method(lr=0.5, period=1)):
        result = run(method, batch_size=[4, 8])
        assert result.ledger.examples.ravel()[:3].tolist() == [15, 30, 15]
        # At this learning rate, a step ends at the mean target of its batch.
        means = [draw(clients, order, k, (4, 8)[k % 2], 1).mean() for k in range(8)]
        expected = np.average(means, weights=clients.counts)
        assert result.model.weight.item() == pytest.approx(expected)
