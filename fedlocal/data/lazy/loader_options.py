"""Translate the options of a user's `DataLoader`; a run draws and reads the batches itself."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median_high
from typing import Any

import numpy as np
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    RandomSampler,
    SequentialSampler,
    Subset,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from fedlocal.utils.arrays import FloatArray
from fedlocal.utils.deviations import refuse_deviation
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.global_rng import use_global_seed

log = get_logger(__name__)

# Indices per example from which a sampler counts as endless.
_ENDLESS_DRAWS_PER_EXAMPLE = 100
# Samplers whose examples and probabilities a run reproduces.
_KNOWN_SAMPLERS = (
    DistributedSampler,
    RandomSampler,
    SequentialSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)


@dataclass(frozen=True, eq=False)
class LoaderOptions:
    """The batching and sampling settings of a user's `DataLoader` of n examples.

    fedlocal does not iterate over the loader, but draws its own batches with these settings.

    Attributes:
        loader: The loader itself.
        batch_size: Examples in a batch.
        drop_last: Whether an epoch has only whole batches.
        weights: The relative probability of each example, [n]; None for shuffled epochs.
        epoch_share: Number of examples drawn per epoch, as a fraction of n.
        replacement: Whether an epoch with `weights` may draw an example twice.
    """

    loader: DataLoader[Any]
    batch_size: int
    drop_last: bool
    weights: FloatArray | None = None
    epoch_share: float = 1.0
    replacement: bool = False


def unpack_loader(loader: DataLoader[Any], loader_name: str) -> tuple[Any, LoaderOptions]:
    """Take a user's `DataLoader` apart, so that fedlocal can draw the batches itself.

    Returns:
        The loader's dataset, restricted to the examples that its sampler selects, and the loader's
        batching and sampling settings.

    Raises:
        ValueError: The loader has no batch size, or has invalid sampling weights. `loader_name` is
            the loader's name in the message.
    """
    batches = loader.batch_sampler
    items = loader.dataset
    if batches is None:
        raise ValueError(
            f"{loader_name} is a DataLoader with no batch_size, but a run draws the batches itself;"
            " give the loader a batch_size, and a collate_fn that joins any examples"
        )
    count = len(items)  # type: ignore[arg-type]
    if type(batches) is not BatchSampler:
        rows, size, share = _probe_sampler(lambda: batches, count)
        options = LoaderOptions(loader, size, drop_last=False, epoch_share=share)
        return _subset_from_sampler_indices(items, rows, loader_name), options
    sampler: Any = batches.sampler
    options = LoaderOptions(loader, batches.batch_size, batches.drop_last)
    if type(sampler) is SubsetRandomSampler:
        rows = [*map(int, sampler.indices)]
        return _subset_from_sampler_indices(items, rows, loader_name), options
    if type(sampler) is WeightedRandomSampler:
        weights = sampler.weights.numpy(force=True)
        needed = 1 if sampler.replacement else len(sampler)
        is_valid = np.isfinite(weights).all() and (weights >= 0).all()
        if len(weights) != count or not is_valid or np.count_nonzero(weights) < needed:
            raise ValueError(
                f"{loader_name} has {count} examples and a WeightedRandomSampler with"
                f" {len(weights)} weights; give each example a finite weight >= 0, and at least"
                f" {needed} a positive one"
            )
    elif type(sampler) in (RandomSampler, SequentialSampler) and len(sampler.data_source) == count:
        weights = np.ones(count) if getattr(sampler, "replacement", False) else None
    else:
        rows, _, share = _probe_sampler(lambda: zip(sampler), count)
        options = replace(options, epoch_share=share)
        return _subset_from_sampler_indices(items, rows, loader_name), options
    return items, replace(
        options,
        weights=weights,
        epoch_share=len(sampler) / max(count, 1),
        replacement=getattr(sampler, "replacement", False),
    )


def warn_of_unused_options(loaders: Mapping[str, LoaderOptions], for_evaluation: bool) -> None:
    """Warn once about each option that the run ignores; `loaders` is keyed by dataset name."""
    dataset_by_option = dict[str, str]()
    for name, options in loaders.items():
        for unused in _describe_unused_options(options, for_evaluation):
            dataset_by_option.setdefault(unused, name)
    for unused, name in dataset_by_option.items():
        log.warning("%s: the run does not use the DataLoader's %s", name, unused)


def _describe_unused_options(options: LoaderOptions, for_evaluation: bool) -> Iterator[str]:
    """Yield each `DataLoader` option that the run ignores, with the reason or a remedy."""
    loader: Any = options.loader
    batches = loader.batch_sampler
    sampler = batches.sampler if type(batches) is BatchSampler else batches
    if loader.generator is not None or getattr(sampler, "generator", None) is not None:
        yield "generator; the run's seed decides the batches"
    if not loader.in_order:
        yield "in_order=False; the run's seed decides the order of the batches"
    if type(loader).__iter__ is not DataLoader.__iter__:
        yield f"{type(loader).__name__}.__iter__; move what it does into collate_fn"
    if for_evaluation and (options.weights is not None or options.epoch_share != 1):
        yield f"sampler ({type(sampler).__name__}); an evaluation reads each example once"
    if sampler is batches:
        yield (
            f"batch_sampler ({type(sampler).__name__}) to group examples or to weight them; it only"
            " selects the examples and their median batch size, and collate_fn must join any"
        )
    elif type(sampler) not in _KNOWN_SAMPLERS and not (
        for_evaluation and isinstance(sampler, Sequence)
    ):
        yield (
            f"order of examples; its sampler ({type(sampler).__name__}) only selects them, so give"
            " any probabilities to a WeightedRandomSampler"
        )


def _subset_from_sampler_indices(dataset: Any, rows: list[int], dataset_name: str) -> Subset[Any]:
    """Return the subset at the indices that a sampler has yielded; refuse a repeated index."""
    if len({*rows}) < len(rows):
        refuse_deviation(
            "copies",
            f"{dataset_name}: the sampler repeats examples. Each copy adds to the client's weight,"
            " and held-out examples may have copies in training; oversample with a"
            " WeightedRandomSampler",
        )
    return Subset(dataset, rows)


def _probe_sampler(
    iterate_epoch: Callable[[], Iterable[Any]], num_examples: int
) -> tuple[list[int], int, float]:
    """Iterate over a user's custom sampler to find out which examples and batch sizes it yields.

    `iterate_epoch` returns the batches of indices of a new epoch.

    Returns:
        The sorted example indices, the median batch size, and the number of examples drawn per
        epoch as a fraction of those indices. If epochs differ or never end, the indices are the
        union over many epochs.
    """
    limit = _ENDLESS_DRAWS_PER_EXAMPLE * num_examples
    sizes = list[int]()

    def list_epoch() -> list[int]:
        rows = list[int]()
        sizes.clear()
        for batch in iterate_epoch():
            rows += map(int, batch)
            sizes.append(len(batch))
            if len(rows) > limit:
                break
        return sorted(rows)

    with use_global_seed(0):
        rows = list_epoch()
        length = len(rows)
        if length > limit or rows != list_epoch():
            seen = {*rows}
            drawn = len(rows)
            while (
                rows and len(seen) < num_examples and drawn < _ENDLESS_DRAWS_PER_EXAMPLE * len(seen)
            ):
                rows = list_epoch()
                seen.update(rows)
                drawn += len(rows)
            rows = sorted(seen)
    epoch_share = length / len(rows) if 0 < length <= limit else 1.0
    return rows, median_high(sizes or [1]), epoch_share
