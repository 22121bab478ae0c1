"""With copies, a client holds out the examples that it holds out without them."""

from functools import partial

import numpy as np
import pytest
import torch

from fedlocal import Clients
from fedlocal.data.held_out import hold_out_client_examples
from partitions import dirichlet, redundant
from partitions.statistics import credit
from partitions.storage import load_npz, save_npz

LABELS = np.arange(200) % 5
BASE = partial(dirichlet, alpha=0.3, min_size=2)


def hold_out(partition, chunks=None):
    y = torch.from_numpy(LABELS)
    clients = Clients(y, y, chunks or partition.chunks, credit(partition))
    trained, tests = hold_out_client_examples(clients, 0.2, seed=3)
    return trained, [rows.tolist() for rows in tests.rows]


@pytest.mark.parametrize("mu", [0.05, 0.25, 0.9])
def test_the_test_sets_are_those_without_copies_and_leave_every_copy(mu, tmp_path):
    copied = redundant(LABELS, 6, seed=1, mu=mu, base=BASE)
    trained, tests = hold_out(copied)
    assert tests == hold_out(BASE(LABELS, 6, seed=1))[1]
    out = {row for rows in tests for row in rows}
    holders = np.bincount(np.concatenate([*copied]))
    for client, rows in enumerate(copied):
        kept = sorted({*rows.tolist()} - out)
        assert sorted(trained.examples(client).tolist()) == kept
        assert trained.counts[client] == pytest.approx((1 / holders[kept]).sum())
    save_npz(tmp_path / "split.npz", copied)
    assert hold_out(load_npz(tmp_path / "split.npz"))[1] == tests


def test_hand_built_chunks_hold_out_from_all_their_examples():
    copied = redundant(LABELS, 6, seed=1, mu=0.25, base=BASE)
    _, tests = hold_out(copied, chunks=(*copied.chunks,))
    out = {row for rows in tests for row in rows}
    assert tests == [sorted({*rows.tolist()} & out) for rows in copied]


@pytest.mark.extended
def test_every_spelling_of_copies_shares_its_test_sets_with_the_baselines(cli, here):
    common = "model=logistic", "partition=iid", "K=4", "rounds=1", "H=1", "evaluate.clients=true"
    assert cli("-m", *common, "redundancy=0,0.25", "baselines=true", "hydra.sweep.dir=s").code == 0
    assert cli(*common, "strategy=ri_sgd", "hydra.run.dir=s/ri").code == 0
    assert cli(*common, "partition=redundant", "hydra.run.dir=s/scheme").code == 0
    tests = {path.parent.name: dict(np.load(path)) for path in here.glob("s/*/client_test.npz")}
    assert len(tests) >= 5
    for name, one in tests.items():
        assert all(np.array_equal(one[key], tests["0"][key]) for key in one), name
