"""A client's examples as a `Dataset` and a `DataLoader`.

Both follow the round of the hook that uses them, so `client.state` may keep them.
"""

from collections.abc import Iterator, Sequence
from typing import Any

from torch.utils.data import DataLoader, Dataset, Sampler, Subset

from fedlocal.methods.batches import BatchDrawer


class ClientDataset(Dataset[Any]):
    """The training examples of a client, on the CPU."""

    def __init__(self, drawer: BatchDrawer) -> None:
        self._drawer = drawer
        drawer.has_given_data = True

    def __len__(self) -> int:
        return len(self._drawer.dataset)

    def __getitem__(self, index: int) -> Any:
        return _get_current_drawer(self._drawer).dataset[index]

    def __getitems__(self, indices: Sequence[int]) -> list[Any]:
        return _get_current_drawer(self._drawer).dataset.__getitems__(indices)

    def __reduce__(self) -> Any:
        # A worker that is not forked gets the examples without the run.
        return _return_unchanged, (_get_current_drawer(self._drawer).dataset,)

    def collate_fn(self, items: list[Any]) -> Any:
        """Join examples into a batch on the CPU, as the run does."""
        return _get_current_drawer(self._drawer).dataset.collate_fn(items)


class ClientLoader(DataLoader[Any]):
    """The `DataLoader` over a client's training examples that `client.loader()` returns.

    Its batches are already on the training device, and each counts as one local step. It exposes a
    dataset, sampler and `collate_fn` for libraries that build their own loader from it.
    """

    def __init__(self, drawer: BatchDrawer, drop_last: bool | None) -> None:
        dataset = ClientDataset(drawer)
        super().__init__(
            dataset,
            drawer.epoch.batch_size,
            sampler=_EpochSampler(drawer),
            collate_fn=dataset.collate_fn,
            drop_last=drawer.epoch.drop_last if drop_last is None else drop_last,
        )
        self._drawer = drawer

    def __iter__(self) -> Iterator[Any]:  # pyright: ignore[reportIncompatibleMethodOverride]
        # A generator draws nothing for an iterator that a library creates and discards.
        yield from _get_current_drawer(self._drawer).draw_epoch(len(self), self.drop_last)


class _EpochSampler(Sampler[int]):
    """Yields the indices of a client's examples in the order that the run draws for a new epoch."""

    def __init__(self, drawer: BatchDrawer) -> None:
        self._drawer = drawer

    def __len__(self) -> int:
        return self._drawer.epoch.length

    def __iter__(self) -> Iterator[int]:
        yield from _get_current_drawer(self._drawer).draw_order().tolist()


def is_client_loader_or_dataset(value: Any) -> bool:
    """Return whether a value is a `ClientLoader`, a `ClientDataset` or a `Subset` of one.

    These have no state to save, so a method may keep them in `client.state`.
    """
    if type(value) is Subset:
        return is_client_loader_or_dataset(value.dataset)
    return isinstance(value, ClientDataset | ClientLoader)


def _get_current_drawer(original: BatchDrawer) -> BatchDrawer:
    """Return the batch source that a loader or dataset created from `original` should use now.

    One created in `setup_client` is redirected to the current round's source while `train` runs.
    """
    return original.successor or original


def _return_unchanged(value: Any) -> Any:
    """Return the argument; `ClientDataset.__reduce__` needs a picklable identity function."""
    return value
