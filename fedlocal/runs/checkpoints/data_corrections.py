"""Resume the runs of versions before 0.7, which read or digested some `Dataset`s differently."""

import hashlib
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedlocal.data.lazy.examples import BatchRequest, LazyExamples
from fedlocal.data.lazy.prefetch import Prefetcher
from fedlocal.methods.simulation import AnySimulation, MethodSimulation
from fedlocal.runs.checkpoints.fingerprint import Identity
from fedlocal.runs.checkpoints.legacy_digests import describe_value
from fedlocal.runs.checkpoints.model_corrections import CORRECTED_IN
from fedlocal.utils.formats import parse_release


def is_saved_before_0_7(saved: Identity | None) -> bool:
    """Return whether a version before 0.7 has written a checkpoint."""
    return saved is not None and parse_release(saved.version) < CORRECTED_IN


def list_fixed_seeding_bugs(sim: AnySimulation, saved: Identity, current: Identity) -> list[str]:
    """Describe the seeding bugs before version 0.7 that affect a resumed run's data transforms.

    Their fixes change the examples, and so perhaps the data digest.
    """
    if not is_saved_before_0_7(saved):
        return []
    datasets = [dataset for lazy in sim.origin.lazy.values() for dataset in lazy.sets]
    bugs = list[str]()
    if sim.origin.is_redrawn and saved.data != current.data:
        bugs.append("the seed did not fix the transforms of each loaded Dataset by itself")
    if any(dataset.generators.has_duplicate_states for dataset in datasets):
        bugs.append("equal generators of a Dataset got different seeds")
    if any(dataset.find_collate_generators().generators for dataset in datasets):
        bugs.append("the generator of a collate_fn was not seeded")
    return bugs


def has_corrected_batches(sim: MethodSimulation) -> bool:
    """Return whether bug fixes of version 0.7 change the batches of a `fedlocal.Method`'s run.

    Before 0.7, an epoch ignored `drop_last=True`, and evaluations cut a set into batches even if
    the model's outputs depend on their batch.
    """
    epochs = sim.clients.sizes / sim.data.widths
    if sim.method.epochs is not None and (sim.clients.epochs(sim.data.batch_size) != epochs).any():
        return True
    roles = ["clients", *(role for role in ("test", "validation") if getattr(sim, role))]
    has_loaders = all(role in sim.origin.lazy and sim.origin.lazy[role].loaders for role in roles)
    return not (sim.data.task.is_rowwise or has_loaders)


def digest_first_examples(examples: LazyExamples) -> str:
    """Hash the sizes and first examples of lazy datasets, as 0.6 did for a `fedlocal.Method`."""
    workers = max((loader.num_workers for loader in examples.loaders), default=0)
    requests = [BatchRequest(np.array([start])) for start in examples.starts[:-1]]
    parts = [*_describe_values([*Prefetcher(examples, workers).iterate(requests)])]
    return hashlib.sha256(repr((examples.starts.tolist(), parts)).encode()).hexdigest()


def _describe_values(value: Any) -> Iterator[str]:
    """Yield a text for each leaf of a nested batch: its value if it is plain, else its class."""
    if isinstance(value, dict) or (isinstance(value, tuple | list) and not hasattr(value, "to")):
        parts = value.values() if isinstance(value, dict) else value
        for part in parts:
            yield from _describe_values(part)
    else:
        is_dense = isinstance(value, Tensor) and value.layout == torch.strided
        is_plain = is_dense or isinstance(value, int | float | str)
        yield describe_value(value if is_plain else type(value))
