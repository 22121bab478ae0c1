"""Translate the options of a user's `DataLoader`; a run draws and reads the batches itself."""

import logging
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any

import numpy as np
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    RandomSampler,
    SequentialSampler,
    Subset,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from fedlocal.utils.arrays import FloatArray
from fedlocal.vectors.global_rng import seed_globals

log = logging.getLogger(__name__)

# Indices per example from which a sampler counts as endless.
_ENDLESS = 100


@dataclass(frozen=True, eq=False)
class LoaderOptions:
    """The options of a `DataLoader` that decide its batches.

    Attributes:
        loader: The loader itself.
        batch_size: Examples in a batch.
        drop_last: Whether an epoch has only whole batches.
        weights: The relative probability of each example, [n]; None for passes over all.
        epoch_share: Examples that an epoch draws, divided by n.
        replacement: Whether an epoch with `weights` may draw an example twice.
    """

    loader: DataLoader[Any]
    batch_size: int
    drop_last: bool
    weights: FloatArray | None = None
    epoch_share: float = 1.0
    replacement: bool = False


def read_loader(loader: DataLoader[Any], name: str) -> tuple[Any, LoaderOptions]:
    """Return the examples that a loader's sampler selects, and its options.

    Raises:
        ValueError: A run cannot draw batches as this loader does.
    """
    batches, items = loader.batch_sampler, loader.dataset
    if type(batches) is not BatchSampler:
        which = "no batch_size" if batches is None else "a custom batch_sampler"
        raise ValueError(
            f"{name} is a DataLoader with {which}, but a run draws the batches itself; give the"
            " loader a batch_size, and a collate_fn that joins any examples"
        )
    sampler: Any = batches.sampler
    options = LoaderOptions(loader, batches.batch_size, batches.drop_last)
    count = len(items)  # type: ignore[arg-type]
    if type(sampler) is SubsetRandomSampler:
        return _select(items, [*map(int, sampler.indices)], name), options
    if type(sampler) is WeightedRandomSampler:
        weights = _check_weights(sampler, count, name)
    elif type(sampler) in (RandomSampler, SequentialSampler) and len(sampler.data_source) == count:
        weights = np.ones(count) if getattr(sampler, "replacement", False) else None
    else:
        return _select(items, _list_rows(sampler, count, name), name), options
    return items, replace(
        options,
        weights=weights,
        epoch_share=len(sampler) / max(count, 1),
        replacement=getattr(sampler, "replacement", False),
    )


def warn_of_unused_options(loaders: Mapping[str, LoaderOptions], is_evaluated: bool) -> None:
    """Warn once for each option of these loaders, given by their sets, that has no effect."""
    found = dict[str, str]()
    for name, options in loaders.items():
        for unused in _list_unused(options, is_evaluated):
            found.setdefault(unused, name)
    for unused, name in found.items():
        log.warning("%s: the run does not use the DataLoader's %s", name, unused)


def _list_unused(options: LoaderOptions, is_evaluated: bool) -> Iterator[str]:
    loader: Any = options.loader
    sampler = loader.batch_sampler.sampler
    known = SequentialSampler, RandomSampler, SubsetRandomSampler, WeightedRandomSampler
    if loader.generator is not None or getattr(sampler, "generator", None) is not None:
        yield "generator; the run's seed decides the batches"
    if loader.pin_memory:
        yield "pin_memory, which changes no result"
    if not loader.in_order:
        yield "in_order=False; the run's seed decides the order of the batches"
    if type(loader).__iter__ is not DataLoader.__iter__:
        yield f"{type(loader).__name__}.__iter__; move what it does into collate_fn"
    if is_evaluated and (options.weights is not None or options.epoch_share != 1):
        yield f"sampler ({type(sampler).__name__}); an evaluation reads each example once"
    if not is_evaluated and type(sampler) not in known:
        yield f"order of examples; its sampler ({type(sampler).__name__}) only selects them"


def _select(items: Any, rows: list[int], name: str) -> Subset[Any]:
    if len({*rows}) < len(rows):
        log.warning(
            "%s: the sampler repeats examples. Each copy adds to the client's weight, and held-out"
            " examples may have copies in training; oversample with a WeightedRandomSampler",
            name,
        )
    return Subset(items, rows)


def _check_weights(sampler: WeightedRandomSampler, count: int, name: str) -> FloatArray:
    weights = sampler.weights.numpy(force=True)
    needed = 1 if sampler.replacement else len(sampler)
    is_valid = np.isfinite(weights).all() and (weights >= 0).all()
    if len(weights) != count or not is_valid or np.count_nonzero(weights) < needed:
        raise ValueError(
            f"{name} has {count} examples and a WeightedRandomSampler with {len(weights)} weights;"
            f" give each example a finite weight >= 0, and at least {needed} a positive one"
        )
    return weights


def _list_rows(sampler: Any, count: int, name: str) -> list[int]:
    """Return the examples of a custom sampler, which must be the same in every epoch."""
    limit = _ENDLESS * count
    with seed_globals(0):
        first, second = (sorted(map(int, islice(sampler, limit + 1))) for _ in range(2))
    if first != second or len(first) > limit:
        raise ValueError(
            f"{name} is a DataLoader whose sampler ({type(sampler).__name__}) selects other"
            " examples in each epoch; give their probabilities to a WeightedRandomSampler"
        )
    return first
