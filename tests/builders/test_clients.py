"""Clients that are whole named clients are scored on their rows of the test file."""

import numpy as np
import pandas as pd
import pytest

from fedlocal.builders.run import build
from fedlocal.settings.compose import compose
from fedlocal.utils.run_warnings import _log_first_occurrence
from partitions import Partition

pytestmark = pytest.mark.extended

# The sites have unequal sizes. The test file has another order, and lacks the site 2.
TRAIN = np.repeat(np.arange(4), [20, 30, 40, 50])
TEST = np.array([3, 1, 0, 3, 3, 1] * 4)
OWN = f"partition=own partition._target_={__name__}"
FLOWER = "partition=flwr partition.name"
EACH = [[0], [1], [2], [3]]


def reverse(client_ids, num_clients, seed):
    return [np.flatnonzero(client_ids == site) for site in (3, 2, 1, 0)]


def merge(client_ids, num_clients, seed):
    parts = reverse(client_ids, num_clients, seed)
    return Partition.from_chunks([parts[:2], parts[2:]])


def subsample(client_ids, num_clients, seed):
    return [rows[::2] for rows in reverse(client_ids, num_clients, seed)[:3]]


def alternate(client_ids, num_clients, seed):
    return [np.arange(first, len(client_ids), num_clients) for first in range(num_clients)]


def select_untested(client_ids, num_clients, seed):
    return [np.flatnonzero(client_ids == 2)]


def build_job(folder, settings):
    if FLOWER in settings:
        pytest.importorskip("flwr_datasets")
    rng = np.random.default_rng(0)
    for name, sites in (("train", TRAIN), ("test", TEST)):
        table = pd.DataFrame({"site": [f"s{k}" for k in sites], "x": rng.normal(size=len(sites))})
        table["outcome"] = np.where(table.x > 0, "yes", "no")
        table.to_csv(folder / f"{name}.csv", index=False)
    data = "dataset=csv dataset.path=train.csv dataset.test=test.csv dataset.client=site"
    return build(compose(f"{data} model=logistic device=cpu evaluate.clients=true {settings}").cfg)


@pytest.mark.parametrize(
    ("settings", "sites"),
    [
        pytest.param("partition=natural", EACH, marks=pytest.mark.slow),
        (f"{FLOWER}=NaturalIdPartitioner", EACH),
        (f"{FLOWER}=NaturalIdPartitioner strategy=fedlocal.Method", EACH),
        (f"{FLOWER}=GroupedNaturalIdPartitioner +partition.group_size=2", [[0, 1], [2, 3]]),
        (f"{OWN}.reverse", EACH[::-1]),
        (f"{OWN}.merge", [[3, 2], [1, 0]]),
        (f"{OWN}.subsample", [[3], [2], [1]]),
        ("partition=natural strategy=ri_sgd strategy.mu=0.5", EACH),
        ("partition=natural redundancy=0.5", EACH),
        ("partition=redundant partition@partition.base=natural partition.mu=0.5", EACH),
        (
            "partition=honest_only partition@partition.base=natural partition.dishonest=1",
            [*EACH, []],
        ),
    ],
)
def test_a_client_has_the_test_rows_of_its_sites(here, settings, sites):
    job = build_job(here, f"{settings} K={len(sites)}")
    expected = [[row for row, site in enumerate(TEST) if site in own] for own in sites]
    assert [rows.tolist() for rows in job.simulation.client_test.rows] == expected
    assert len(job.simulation.client_test.y) == len(TEST)
    assert job.simulation.clients.sizes.tolist() == [len(rows) for rows in job.partition]


@pytest.mark.parametrize(
    ("settings", "warning"),
    [
        (f"{OWN}.alternate K=2", "the partition splits a named client"),
        (f"{OWN}.select_untested K=1", "uses no client id of the test set"),
        ("partition=iid K=1", "the run does not use the clients"),
    ],
)
def test_other_clients_hold_out_training_rows(here, settings, warning, caplog):
    _log_first_occurrence.cache_clear()
    job = build_job(here, settings)
    assert job.simulation.clients.sizes.tolist() == [len(rows) * 4 // 5 for rows in job.partition]
    assert caplog.text.count(warning) == 1
