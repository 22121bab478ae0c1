"""Check that all ranks train the same clients from the same model, while they train."""

import zlib
from collections.abc import Iterator
from itertools import count
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import torch.distributed as dist
from torch import Tensor

from fedlocal.objective.network.frozen import compute_tensor_checksum
from fedlocal.rounds.ranks.transfers import start_gathering_numbers
from fedlocal.utils.arrays import IntArray

# Numbers the checks of each process group. The number enters the tag, so that the unfinished
# transfers of a failed run do not meet those of a new run.
_CHECK_NUMBERS = WeakKeyDictionary[Any, Iterator[int]]()


class AgreementCheck:
    """The comparison of the ranks' models and cohorts; all ranks must create it together.

    Attributes:
        tag: The tag for transfers that start before `confirm`. Ranks that disagree have different
            tags, because gloo aborts a process that receives more bytes than it expects.
    """

    def __init__(self, models: Tensor, clients: IntArray) -> None:
        """Start to send the checksums of this rank."""
        cohort_checksum = zlib.crc32(clients.astype(np.int64).tobytes())
        checksums = [compute_tensor_checksum(models), models.nbytes, cohort_checksum]
        number = next(_CHECK_NUMBERS.setdefault(dist.group.WORLD, count()))
        # A tag has 31 bits.
        self.tag = zlib.crc32(f"{number} {checksums}".encode()) >> 1
        self._wait = start_gathering_numbers(checksums)
        self._checksums_by_rank: list[list[int]] = []

    def confirm(self) -> None:
        """Wait for the checksums of all ranks, and raise RuntimeError if they differ."""
        self._checksums_by_rank = self._checksums_by_rank or self._wait()
        for rank, checksums in enumerate(self._checksums_by_rank):
            if checksums != self._checksums_by_rank[0]:
                raise RuntimeError(
                    f"rank {rank} computes a different model from rank 0; all processes need"
                    " the same configuration, versions and kind of processor"
                )
