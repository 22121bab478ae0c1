"""Resume the runs of versions before 0.7, which read or digested some `Dataset`s differently."""

import hashlib
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedlocal.data.lazy.examples import BatchRequest, LazyExamples
from fedlocal.data.lazy.prefetch import Prefetcher
from fedlocal.methods.simulation import AnySimulation
from fedlocal.runs.checkpoints.fingerprint import Identity
from fedlocal.runs.checkpoints.legacy_digests import describe_reproducibly
from fedlocal.utils.formats import parse_major_minor


def is_saved_before_0_7(saved_identity: Identity | None) -> bool:
    """Return whether the checkpoint with `saved_identity` was written before fedlocal 0.7.

    The result is False if `saved_identity` is None, which means that there is no checkpoint.
    """
    return saved_identity is not None and parse_major_minor(saved_identity.version) < (0, 7)


def list_legacy_seeding_bugs(
    sim: AnySimulation, saved_identity: Identity, current_identity: Identity
) -> list[str]:
    """Describe the seeding bugs before version 0.7 that affect a resumed run's data transforms.

    `saved_identity` identifies the run in the checkpoint, and `current_identity` the run that
    resumes it. The fixes change the examples, and so may explain why their data digests differ. The
    list is empty for a checkpoint of 0.7 or later.
    """
    if not is_saved_before_0_7(saved_identity):
        return []
    datasets = [dataset for lazy in sim.origin.lazy.values() for dataset in lazy.sets]
    bugs = list[str]()
    if sim.origin.is_redrawn and saved_identity.data != current_identity.data:
        bugs.append("the seed did not fix the transforms of each loaded Dataset by itself")
    if any(dataset.generators.has_duplicate_states for dataset in datasets):
        bugs.append("equal generators of a Dataset got different seeds")
    if any(dataset.find_collate_generators().generators for dataset in datasets):
        bugs.append("the generator of a collate_fn was not seeded")
    return bugs


def digest_first_examples(examples: LazyExamples) -> str:
    """Return a SHA-256 digest of the size and the first example of each lazily loaded dataset.

    Version 0.6 identified the data of a `fedlocal.Method` run in this way, so the digest is needed
    to resume its checkpoints.
    """
    workers = max((loader.num_workers for loader in examples.loaders), default=0)
    requests = [BatchRequest(np.array([start])) for start in examples.starts[:-1]]
    parts = [*_describe_leaves_for_digest([*Prefetcher(examples, workers).iterate(requests)])]
    return hashlib.sha256(repr((examples.starts.tolist(), parts)).encode()).hexdigest()


def _describe_leaves_for_digest(value: Any) -> Iterator[str]:
    """Yield a string for each leaf of a nested batch, as input to a digest of the data.

    Numbers, strings and dense tensors are described by their value, and other objects by their
    class.
    """
    if isinstance(value, dict) or (isinstance(value, tuple | list) and not hasattr(value, "to")):
        parts = value.values() if isinstance(value, dict) else value
        for part in parts:
            yield from _describe_leaves_for_digest(part)
    else:
        is_dense = isinstance(value, Tensor) and value.layout == torch.strided
        is_plain = is_dense or isinstance(value, int | float | str)
        yield describe_reproducibly(value if is_plain else type(value))
