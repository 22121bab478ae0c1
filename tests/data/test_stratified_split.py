"""A part of any data set: sets, clients and classes keep their shares."""

import numpy as np
import pytest
import torch

from fedlocal.builders.run import build
from fedlocal.data import Dataset, quadratic
from fedlocal.data.stratified_split import (
    split_off_validation_set,
    split_within_clients,
    subsample_dataset,
)
from fedlocal.settings.compose import compose
from fedlocal.settings.errors import ConfigError


def data(owners=None, sizes=(800, 200)):
    """Return examples whose input is their number; class 0 is three times as frequent as 1."""
    x, y, ids = [], [], []
    for size in sizes:
        x.append(torch.arange(float(size))[:, None])
        y.append((torch.arange(size) % 4 == 3).long())
        ids.append(None if owners is None else np.arange(size) % owners)
    return Dataset("d", x[0], y[0], x[1], y[1], 2, client_ids=ids[0], test_client_ids=ids[1])


def test_sets_and_classes_keep_their_shares(caplog):
    part = subsample_dataset(data(), 100)
    assert [torch.bincount(y).tolist() for y in (part.y_train, part.y_test)] == [[60, 20], [15, 5]]
    # Drawn at random, and the same ones in every run; each with its own target.
    assert len(part.x_train.unique()) == 80 and part.x_train.max() > 600
    assert torch.equal((part.x_train[:, 0] % 4 == 3).long(), part.y_train)
    assert torch.equal(part.x_train, subsample_dataset(data(), 100).x_train)
    assert caplog.messages[0] == "dataset.limit: 100 of 1,000 examples"
    whole = data()
    assert subsample_dataset(whole, 1000) is whole


def test_every_client_keeps_its_share():
    part = subsample_dataset(data(owners=10), 100)
    assert np.bincount(part.client_ids).tolist() == [8] * 10
    assert np.bincount(part.test_client_ids).tolist() == [2] * 10
    assert (part.x_train[:, 0].numpy() % 10 == part.client_ids).all()


def test_many_clients_become_fewer(caplog):
    part = subsample_dataset(data(owners=100), 50)
    assert len(np.unique(part.client_ids)) == 5 and len(part.x_train) == 40
    assert set(part.test_client_ids) == set(part.client_ids) and len(part.x_test) == 10
    assert caplog.messages == ["dataset.limit: 50 of 1,000 examples, 5 of 100 clients"]


def test_a_rare_class_keeps_an_example():
    y = torch.tensor([0] * 499 + [1])
    part = subsample_dataset(Dataset("d", torch.zeros(500, 1), y, None, None, 2), 10)
    assert torch.bincount(part.y_train).tolist() == [9, 1]


def test_a_part_has_another_minimiser():
    whole = quadratic(num_clients=4)
    assert whole.optimum is not None
    assert (
        subsample_dataset(whole, 20).optimum is None
        and split_off_validation_set(whole, 0.5).optimum is None
    )


def test_limit_of_the_command():
    job = build(compose("dataset=digits dataset.limit=200 K=4 rounds=1").cfg)
    assert len(job.simulation.clients.x) + len(job.simulation.test.y) == 200
    with pytest.raises(ConfigError, match=r"dataset\.limit must be at least 2 examples, got 1"):
        build(compose("dataset=digits dataset.limit=1").cfg)


@pytest.mark.extended
def test_a_loader_may_have_a_limit_of_its_own(tmp_path, monkeypatch):
    (tmp_path / "limits.py").write_text(
        "import torch\n"
        "def make(limit=7):\n"
        "    return torch.randn(90, 2), (torch.arange(90) % limit)\n"
    )
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    for given, classes in (("", 7), (" +dataset.limit=5", 5), (" dataset.limit=5", 5)):
        job = build(compose(f"dataset=own dataset._target_=limits.make K=2 rounds=1{given}").cfg)
        assert len(job.simulation.clients.x) == 90
        assert int(job.simulation.clients.y.max()) == classes - 1


def test_a_client_with_a_negative_id_is_split_like_the_others():
    ids = np.arange(30) % 3 - 1
    _, test = split_within_clients(ids, len(ids), 0.2, seed=0)
    assert sorted(ids[test]) == [-1, -1, 0, 0, 1, 1]
