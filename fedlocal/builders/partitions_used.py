"""Import what fedlocal needs from `partitions`, even if a user's module has that name."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from partitions import Partition as Partition
    from partitions.partition import get_redundancy as get_redundancy
    from partitions.partition import set_redundancy as set_redundancy
    from partitions.statistics import credit as credit
    from partitions.statistics import label_histogram as label_histogram
    from partitions.statistics import multiplicity as multiplicity
    from partitions.storage import digest as digest
    from partitions.storage import load_npz as load_npz
    from partitions.storage import save_npz as save_npz
else:
    from fedlocal.partitions import Partition
    from fedlocal.partitions.partition import get_redundancy, set_redundancy
    from fedlocal.partitions.statistics import credit, label_histogram, multiplicity
    from fedlocal.partitions.storage import digest, load_npz, save_npz

__all__ = [
    "Partition",
    "credit",
    "digest",
    "get_redundancy",
    "label_histogram",
    "load_npz",
    "multiplicity",
    "save_npz",
    "set_redundancy",
]
