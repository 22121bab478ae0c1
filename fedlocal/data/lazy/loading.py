"""Read `Dataset`s of pairs (x, y) once, with the same random transforms in every run."""

from collections.abc import Callable, Mapping
from contextlib import ExitStack, nullcontext
from typing import Any
from zlib import crc32

import torch
from torch.utils.data import Dataset, IterableDataset

from fedlocal.data.examples import extract_inputs_and_targets
from fedlocal.data.hf_columns import is_hf_dataset
from fedlocal.data.lazy.datasets import can_stream
from fedlocal.data.lazy.examples import LazyExamples, is_array_dataset, open_lazy_dataset
from fedlocal.data.lazy.inspection import ReproducibilityProbe, select_spaced_rows
from fedlocal.data.lazy.own_generators import (
    DatasetGenerators,
    find_rngs_in_attributes,
    snapshot_global_rng_states,
)
from fedlocal.data.lazy.structures import is_flat_xy_pair
from fedlocal.utils.run_warnings import get_logger
from fedlocal.vectors.global_rng import use_global_seed

log = get_logger(__name__)

# Number of loaded examples that are read again.
_NUM_REREAD_EXAMPLES = 2


def load_xy_datasets_into_memory(
    datasets_by_name: Mapping[str, Any],
    seed: int | None,
    cleanup: ExitStack,
    on_random_draw: Callable[[], None],
) -> tuple[list[tuple[Any, Any]], bool]:
    """Load datasets of (x, y) pairs into memory, applying their transforms once.

    Args:
        datasets_by_name: The datasets, by their names in messages.
        seed: Seed of the random transforms; None leaves the global generators alone.
        cleanup: Receives callbacks that restore the datasets' random generators and check their
            reproducibility. The caller closes it once all of the run's data are loaded.
        on_random_draw: Called if loading uses a global or unseeded random generator, so that the
            loaded values depend on `seed`.

    Returns:
        The unvalidated (inputs, targets) of each dataset, and whether any transform is random. The
        list is empty if the first example of any dataset is not a pair.

    Raises:
        ValueError: The pairs of a set cannot be stacked.
    """
    datasets = {
        name: one
        for name, one in datasets_by_name.items()
        if can_stream(one) and _is_nonempty_map_style(one)
    }
    lists = (
        one
        for one in datasets_by_name.values()
        if isinstance(one, list) and one and not is_array_dataset(one)
    )
    if not all(is_flat_xy_pair(one[0]) for one in lists):
        return [], False
    if not datasets:
        return [
            extract_inputs_and_targets(dataset, name) for name, dataset in datasets_by_name.items()
        ], False
    generators_by_id = {
        id(one): one for dataset in datasets.values() for one in find_rngs_in_attributes(dataset)
    }
    generators = DatasetGenerators([*generators_by_id.values()])
    cleanup.enter_context(generators.preserve_states())
    with nullcontext() if seed is None else use_global_seed(seed % (1 << 32)):
        if generators.is_unseeded:
            on_random_draw()
            generators.seed(torch.initial_seed() + crc32(next(iter(datasets_by_name)).encode()))
        global_states = snapshot_global_rng_states()
        dataset_states = generators.read_states()
        pairs = []
        unseen = {name: one for name, one in datasets.items() if not is_hf_dataset(one)}
        for name, dataset in datasets_by_name.items():
            peeked = _PeekedDataset(unseen.pop(name)) if name in unseen else None
            if peeked and not is_flat_xy_pair(peeked.first):
                return [], False
            if peeked and snapshot_global_rng_states() != global_states:
                on_random_draw()
                if seed is not None:
                    # Read each remaining set's first item, to match the draws of stored runs.
                    _ = [unseen.pop(later)[0] for later in [*unseen]]
                    peeked = None
            pairs.append(extract_inputs_and_targets(peeked or dataset, name))
        if snapshot_global_rng_states() != global_states:
            on_random_draw()
        elif generators.read_states() == dataset_states:
            # A further read could take the numbers of a generator that later sets use too.
            cleanup.callback(_detect_random_transforms, datasets, has_drawn=False)
            return pairs, False
    return pairs, _detect_random_transforms(datasets, has_drawn=True)


def _detect_random_transforms(datasets: Mapping[str, Any], has_drawn: bool) -> bool:
    """Reread a few examples with different seeds, and return whether any has a random transform.

    A warning is logged if an example differs between reads with the same seed.

    Args:
        datasets: The user's datasets, keyed by display name.
        has_drawn: Whether loading them consumed random numbers; more examples are then reread.
    """
    lazy = LazyExamples([open_lazy_dataset(one, name) for name, one in datasets.items()])
    count = lazy.starts[-1]
    rows = (
        select_spaced_rows(count) if has_drawn else select_spaced_rows(count, _NUM_REREAD_EXAMPLES)
    )
    sample = ReproducibilityProbe(rows).read_from(lazy)
    for example in [one for one in sample if one.fault][:1]:
        log.warning("%s", example.fault.format(example.name))
    return any(one.is_random for one in sample)


def _is_nonempty_map_style(dataset: Any) -> bool:
    """Return whether a dataset has a positive length and is not an `IterableDataset`."""
    return (
        hasattr(dataset, "__len__")
        and not isinstance(dataset, IterableDataset)
        and len(dataset) > 0
    )


class _PeekedDataset(Dataset[Any]):
    """A dataset wrapper that reads example 0 in advance and reuses it when indexed.

    The example's structure can then be inspected without running its random transforms twice.
    """

    def __init__(self, items: Any) -> None:
        self._items = items
        self.first = items[0]

    def __len__(self) -> int:
        return len(self._items)

    def __getitem__(self, index: int) -> Any:
        return self._items[index] if index else self.first
