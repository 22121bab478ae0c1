"""Tiny runs on the path of large cohorts, and the bytes of the tensors that are alive in a run."""

import weakref
from contextlib import contextmanager

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves


@contextmanager
def as_if_large(block=1, pooled=True):
    """Treat every cohort as large; `block` numbers of updates are added at once."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("fedlocal.vectors.running_sums.MAX_STACK_ELEMENTS", 0)
        patch.setattr("fedlocal.vectors.running_sums.BLOCK", block)
        patch.setattr("fedlocal.rounds.cohorts.client_table.LARGE_STATE_BYTES", 1)
        if pooled:
            patch.setattr("fedlocal.utils.machine.buffer_pool.MIN_POOLED_BYTES", 64)
        yield


class PeakBytes(TorchDispatchMode):
    """Counts the storages that operations read or make, for as long as they live."""

    def __init__(self):
        super().__init__()
        self.peak = self._now = 0
        self._alive = set()

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **(kwargs or {}))
        for tensor in tree_leaves((args, result)):
            if type(tensor) is torch.Tensor and id(tensor.untyped_storage()) not in self._alive:
                self._count(tensor.untyped_storage())
        return result

    def _count(self, storage):
        self._alive.add(id(storage))
        self._now += storage.nbytes()
        self.peak = max(self.peak, self._now)
        weakref.finalize(storage, self._freed, id(storage), storage.nbytes())

    def _freed(self, key, nbytes):
        self._alive.remove(key)
        self._now -= nbytes
