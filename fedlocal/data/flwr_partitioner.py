"""Partition a dataset with a partitioner of flwr-datasets."""

from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from fedlocal.data.loaders.hub.folders import check_datasets_version
from fedlocal.utils.arrays import make_row_indices
from fedlocal.utils.checks import did_you_mean
from fedlocal.utils.user_code import read_signature

# Partitioners that keep the examples of one owner together.
NATURAL_ID_PARTITIONERS = ("NaturalIdPartitioner", "GroupedNaturalIdPartitioner")
# Rows that are read at once: `datasets` makes an object of over 1 kB for each selected row.
_ROWS_PER_READ = 1024


def flwr_partition(
    labels: ArrayLike,
    num_clients: int,
    seed: int,
    name: str = "IidPartitioner",
    **options: Any,
) -> list[NDArray[np.int64]]:
    """Split examples by a partitioner of flwr-datasets.

    A partitioner that takes a seed gives the same result as in flwr-datasets. A partitioner without
    a seed splits the examples in order, so they are shuffled first and the order of a file does not
    matter.

    Args:
        labels: One label per example, [n]. `NaturalIdPartitioner` and `GroupedNaturalIdPartitioner`
            take the id of the example's real owner instead.
        num_clients: Number of clients.
        seed: Seed of the partitioner, or of the shuffle.
        name: Class in `flwr_datasets.partitioner`.
        options: Further arguments of the partitioner, for example alpha=0.5.

    Returns:
        The indices of each client's examples.

    Raises:
        ValueError: flwr-datasets is not installed, there is no such partitioner, or the partitioner
            rejects its arguments.
    """
    try:
        import pyarrow
        from datasets import Dataset
        from flwr_datasets import partitioner
    except ImportError as error:
        raise ValueError(
            "partition=flwr needs flwr-datasets: uv pip install 'fedlocal[flwr-datasets]'"
        ) from error
    check_datasets_version("partition=flwr")
    if name not in partitioner.__all__:
        hint = did_you_mean(name, partitioner.__all__)
        raise ValueError(f"partition.name={name} is not a partitioner of flwr-datasets{hint}")
    if name.startswith("Vertical"):
        raise ValueError(
            f"partition.name={name} splits columns, but clients must be given whole examples"
        )
    partitioner_class = getattr(partitioner, name)
    column = np.asarray(labels)
    parameters = read_signature(partitioner_class).parameters
    rows = make_row_indices(len(column))
    if "seed" not in parameters and name not in NATURAL_ID_PARTITIONERS:
        np.random.default_rng(seed).shuffle(rows)
    common = {"num_partitions": num_clients, "partition_by": "label", "seed": seed}
    arguments = {key: value for key, value in common.items() if key in parameters}
    if "distribution_array" in options:
        options["distribution_array"] = np.array(options["distribution_array"])
    columns = {"row": rows} | ({"label": column[rows]} if "partition_by" in parameters else {})
    # Some partitioners check their arguments only when they see the data.
    try:
        splitter = partitioner_class(**arguments, **options)
        # Without a given fingerprint, the table would be copied to compute one.
        splitter.dataset = Dataset(pyarrow.table(columns), fingerprint="rows").with_format("arrow")
        count = splitter.num_partitions
    except (TypeError, ValueError) as error:
        raise ValueError(f"{name}: {error}") from error
    if count != num_clients:
        raise ValueError(f"{name} makes {count} parts here, not {num_clients}; give K={count}")
    return [_read_row_indices(splitter.load_partition(k)) for k in range(num_clients)]


def _read_row_indices(partition: Any) -> NDArray[np.int64]:
    """Return the indices, in the full dataset, of the examples in one flwr-datasets partition."""
    rows = np.empty(len(partition), np.int64)
    for first in range(0, len(rows), _ROWS_PER_READ):
        block = slice(first, first + _ROWS_PER_READ)
        rows[block] = partition[block]["row"].to_numpy()
    return rows
