"""Partitions by label on data without classes: the warning, and quantiles as classes."""

import numpy as np
import pandas as pd
import pytest
import torch
from omegaconf import OmegaConf

import partitions
from fedlocal.builders.partition import (
    LABEL_SCHEMES,
    bin_targets,
    build_partition,
    warn_of_missing_skew,
)
from fedlocal.builders.run import build
from fedlocal.data import Dataset
from fedlocal.data.dataset import Ties
from fedlocal.settings.compose import compose
from tests.support.prices import PRICES, write_prices

VALUES = np.random.default_rng(0).lognormal(size=(40, 1))


def make_data(y=VALUES, classes=None, **more):
    return Dataset("mine", torch.zeros(len(y), 2, 2), y, None, None, classes, **more)


def configure(scheme="dirichlet", **keys):
    return OmegaConf.create({"K": 2, "partition": {"_target_": f"partitions.{scheme}", **keys}})


@pytest.mark.parametrize(
    "cfg",
    [
        *map(configure, LABEL_SCHEMES),
        configure("redundant", base={"_target_": "partitions.shards"}),
        configure(_target_="fedlocal.data.flwr_partition", name="ShardPartitioner"),
    ],
)
def test_a_partition_by_label_has_ten_bins_and_warns_without_any(cfg, caplog):
    assert bin_targets(cfg, make_data()).max() == 9
    warn_of_missing_skew(cfg, make_data(), False)
    warn_of_missing_skew(OmegaConf.merge(cfg, {"partition": {"bins": None}}), make_data(), False)
    [message] = caplog.messages
    assert "partition=iid" in message and "partition.bins" in message
    warn_of_missing_skew(OmegaConf.merge(cfg, {"partition": {"bins": 4}}), make_data(), False)
    warn_of_missing_skew(cfg, make_data(np.arange(4), 4), False)
    warn_of_missing_skew(configure("quantity"), make_data(), False)
    assert bin_targets(configure("quantity"), make_data()) is None
    assert caplog.messages == [message]


@pytest.mark.parametrize(("y", "classes"), [(np.eye(4), None), (np.ones((4, 2, 2), int), 2)])
def test_several_targets_have_no_bins(y, classes, caplog):
    warn_of_missing_skew(configure(), make_data(y, classes), False)
    assert "partition=iid" in caplog.text and "bins" not in caplog.text
    assert bin_targets(configure(bins=2), make_data(y, classes)) is None
    assert "partition.bins=2 has no effect" in caplog.text


def test_bins_do_not_change_named_clients(caplog):
    warn_of_missing_skew(configure("natural", bins=2), make_data(), True)
    assert "add partition=dirichlet" in caplog.text


@pytest.mark.parametrize("sign", [1, -1])
def test_a_frequent_value_gets_one_bin(sign, caplog):
    y = sign * np.r_[np.zeros(18), 1, 2][:, None]
    labels = bin_targets(configure(bins=4), make_data(y))
    assert labels.tolist() == [sign < 0] * 18 + [sign > 0] * 2
    assert "fills only 2 of its bins" in caplog.text


def test_a_group_has_the_bin_of_its_mean():
    groups = np.arange(40) % 8
    labels = bin_targets(configure(bins=4), make_data(ties=Ties(groups)))
    assert (labels == pd.qcut(VALUES.reshape(5, 8).mean(0), 4, labels=False)[groups]).all()


def test_one_bin_is_refused():
    with pytest.raises(ValueError, match=r"partition.bins must be .* 2, got 1"):
        bin_targets(configure(bins=1), make_data())


def split_at(labels, num_clients, seed, bins):
    return np.split(np.arange(len(labels)), [bins])


def test_a_scheme_with_an_argument_bins_keeps_it():
    cfg = compose(f"K=2 partition=own partition._target_={__name__}.split_at +partition.bins=7").cfg
    assert bin_targets(cfg, make_data()) is None
    assert len(build_partition(cfg, make_data(), np.zeros(40, int))[0]) == 7


@pytest.mark.extended
@pytest.mark.parametrize("bins", [None, 5])
def test_a_table_is_split_by_its_quantiles(here, bins, caplog):
    table = write_prices(here / "train.csv", 100)
    write_prices(here / "test.csv", 20)
    job = build(compose(f"{PRICES} K=3" + f" partition.bins={bins}" * bool(bins)).cfg)
    labels = pd.qcut(table.price, bins or 10, labels=False).to_numpy()
    expected = partitions.dirichlet(labels, 3, seed=0, alpha=0.1, min_size=10)
    assert [*map(list, job.partition)] == [*map(list, expected)]
    assert "splits by class" not in caplog.text
