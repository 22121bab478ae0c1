"""Partitions of flwr-datasets are those that Flower's users know."""

from importlib.util import find_spec

import numpy as np
import pytest

from fedlocal.builders.run import build
from fedlocal.data import flwr_partition
from fedlocal.settings.compose import compose
from fedlocal.settings.errors import ConfigError

pytestmark = [
    pytest.mark.extended,
    pytest.mark.filterwarnings("ignore::FutureWarning"),
    pytest.mark.skipif(
        find_spec("flwr_datasets") is None, reason="an extra: fedlocal[flwr-datasets]"
    ),
]


def chunks(overrides):
    job = build(compose(f"K=5 rounds=1 {overrides}").cfg)
    return job.labels, [np.concatenate(held) for held in job.partition.chunks]


def test_the_partitions_of_the_package():
    from datasets import Dataset
    from flwr_datasets.partitioner import DirichletPartitioner

    labels, held = chunks(
        "partition=flwr partition.name=DirichletPartitioner +partition.alpha=0.3 partition.seed=4"
    )
    theirs = DirichletPartitioner(5, "label", alpha=0.3, seed=4)
    theirs.dataset = Dataset.from_dict({"label": labels, "row": np.arange(len(labels))})
    for k, rows in enumerate(held):
        assert sorted(rows) == sorted(theirs.load_partition(k)["row"])


def test_another_partitioner_with_its_options():
    labels, held = chunks(
        "partition=flwr partition.name=PathologicalPartitioner"
        " +partition.num_classes_per_partition=2"
        " K=20 +partition.class_assignment_mode=first-deterministic"
    )
    assert all(len(np.unique(labels[rows])) == 2 for rows in held)


@pytest.mark.parametrize(
    ("name", "options", "sizes"),
    [
        ("IidPartitioner", {}, [250] * 4),
        ("LinearPartitioner", {}, [100, 200, 300, 400]),
        ("SizePartitioner", {"partition_sizes": [100, 300, 300, 300]}, [100, 300, 300, 300]),
    ],
)
def test_the_order_of_a_file_does_not_matter(name, options, sizes):
    """Every client has every class of a sorted file, in nearly the proportions of the file."""
    labels = np.repeat(np.arange(5), 200)
    splits = [flwr_partition(labels, 4, seed, name, **options) for seed in (0, 0, 7)]
    for split in splits:
        assert [len(rows) for rows in split] == sizes
        assert sorted(np.concatenate(split)) == [*range(1000)]
        for rows in split:
            expected, counts = len(rows) / 5, np.bincount(labels[rows], minlength=5)
            # Five standard deviations of a draw without replacement.
            assert (abs(counts - expected) < 5 * np.sqrt(expected * 0.8)).all()
    same, other = (
        [np.array_equal(*pair) for pair in zip(splits[0], s, strict=True)] for s in splits[1:]
    )
    assert all(same) and not any(other)


def test_natural_partitioners_split_by_owner(tmp_path):
    owners = np.random.default_rng(0).permutation(np.arange(60) % 5)
    x, y = np.random.default_rng(1).normal(size=(60, 2)), np.arange(60) % 3
    np.savez(tmp_path / "own.npz", x_train=x, y_train=y, client_ids=owners, x_test=x, y_test=y)
    data = f"dataset=npz dataset.path={tmp_path}/own.npz partition=flwr"
    _, held = chunks(f"{data} partition.name=NaturalIdPartitioner")
    assert [{*owners[rows]} for rows in held] == [{0}, {1}, {2}, {3}, {4}]
    _, held = chunks(
        f"{data} partition.name=GroupedNaturalIdPartitioner +partition.group_size=2 K=3"
    )
    assert sorted(len({*owners[rows]}) for rows in held) == [1, 2, 2]


@pytest.mark.parametrize(
    ("overrides", "words"),
    [
        ("partition.name=Dirichlet", "did you mean DirichletPartitioner"),
        ("+partition.alpha=1", "IidPartitioner.*unexpected keyword argument 'alpha'"),
        ("partition.name=PathologicalPartitioner", "missing 1 required .*num_classes_per"),
        ("partition.name=NaturalIdPartitioner", "name=NaturalIdPartitioner needs client ids, and"),
        (
            "partition.name=VerticalEvenPartitioner",
            "splits columns, but clients must be given whole examples",
        ),
        ("partition.name=SizePartitioner +partition.partition_sizes=[700,737]", "not 5; give K=2"),
    ],
)
def test_mistakes_are_one_line(overrides, words):
    with pytest.raises(ConfigError, match=words):
        chunks(f"partition=flwr {overrides}")


@pytest.mark.parametrize(
    "overrides",
    [
        "InnerDirichletPartitioner +partition.alpha=1.0 K=2 +partition.partition_sizes=[700,737]",
        "DirichletPartitioner +partition.alpha=[1.0,1.0,1.0,2.0,2.0]",
        "DistributionPartitioner +partition.num_unique_labels_per_partition=2"
        " +partition.preassigned_num_samples_per_label=5 K=10"
        f" +partition.distribution_array=[{','.join(['[1,3]'] * 10)}]",
    ],
)
def test_partitioners_take_lists(overrides):
    _, held = chunks(f"partition=flwr partition.name={overrides}")
    rows = np.concatenate(held)
    assert min(map(len, held)) > 0 and len(np.unique(rows)) == len(rows)
