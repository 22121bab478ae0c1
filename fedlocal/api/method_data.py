"""Convert the sets of examples of a `fedlocal.Method`'s run to tensors or to lazy sources."""

import logging
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, TensorDataset

from fedlocal.data.arrays import as_tensor, place_like
from fedlocal.data.clients import Clients, PreparedClients
from fedlocal.data.examples import check_alike, check_single, examples, one_each, pair
from fedlocal.data.held_out import HeldOut, list_tested_clients
from fedlocal.data.hf_columns import is_hugging_face
from fedlocal.data.lazy.examples import LazyExamples, is_plain_pair, open_set
from fedlocal.data.lazy.inputs import load_inputs
from fedlocal.data.lazy.prefetch import Prefetcher
from fedlocal.data.memory_check import DataTooLarge, explain_full_device
from fedlocal.data.pixels import Pixels
from fedlocal.methods.sources import ExampleSet, LazySource, Source, TensorSource
from fedlocal.vectors.global_rng import seed_globals

log = logging.getLogger(__name__)


class SetReader(NamedTuple):
    """Reads sets of examples for one run.

    like: A tensor with the run's dtype and device. stream: Whether every `Dataset` stays lazy.
    workers: Number of processes that read a lazy source. pixels: See `Clients`.
    seed: Fixes the random transforms of a `Dataset` that is stacked.
    has_columns: Whether numeric targets [n] become [n, 1], as the default loss needs.
    """

    like: Tensor
    stream: bool
    workers: int
    seed: int
    pixels: Pixels | None
    has_columns: bool

    def read_clients(self, given: Any) -> tuple[Clients, Source]:
        """Return the clients and their examples; with a lazy source, `Clients` has placeholders."""
        if isinstance(given, Clients | PreparedClients):
            clients = given if isinstance(given, Clients) else Clients.of(given)
            return clients, self.place(clients.x, clients.y, "clients")
        named = {f"client {k}": one for k, one in enumerate(one_each(given))}
        if (pairs := self._stack(named)) is not None:
            clients = Clients.of(pairs)
            return clients, self.place(clients.x, clients.y, "clients")
        source = self._open(named)
        sizes = np.diff(source.examples.starts).tolist()
        return Clients.of([(torch.zeros(n), torch.zeros(n)) for n in sizes]), source

    def read_set(self, given: Any, name: str, train: Source) -> ExampleSet | None:
        """Return a test or validation set; None for None."""
        if given is None:
            return None
        if isinstance(train, TensorSource):
            check_single(given, train.x, name)
        source, rows = self._read_sets({name: given})
        return ExampleSet(source, rows[0])

    def read_client_tests(self, given: Sequence[Any], count: int) -> tuple[HeldOut, Source]:
        """Return the test examples of `count` clients; an entry of `given` may be None."""
        listed = [*given]
        own = list_tested_clients(listed, count)
        source, found = self._read_sets({f"client_test of client {k}": listed[k] for k in own})
        rows = dict(zip(own, found, strict=True))
        each = tuple(rows.get(client, found[0][:0]) for client in range(count))
        return HeldOut(self.like, self.like, each), source

    def read_public(self, given: Any) -> Any:
        """Return an array of public inputs as a tensor on the device; anything else as it is."""
        if not isinstance(given, Tensor | np.ndarray):
            return given
        inputs = place_like(as_tensor(load_inputs(given), "public"), self.like, "public")
        return inputs if self.pixels is None else self.pixels.scale(self.like).numbers(inputs)

    def place(self, x: Tensor, y: Tensor, name: str) -> TensorSource:
        """Return inputs and targets on the run's device."""
        if y.is_floating_point() and self.like.itemsize < 4 and not y.to(self.like.dtype).equal(y):
            log.warning(
                "%s: the targets are rounded to the model's %s, also for losses and scores; keep"
                " the model in float32, and use torch.autocast",
                *(name, self.like.dtype),
            )
        with explain_full_device(x.nbytes + y.nbytes):
            x, y = place_like(x, self.like, f"{name}: x"), place_like(y, self.like, f"{name}: y")
        y = y[:, None] if self.has_columns and y.dim() == 1 and y.is_floating_point() else y
        return TensorSource(x, y, self.pixels and self.pixels.scale(self.like))

    def _read_sets(self, named: dict[str, Any]) -> tuple[Source, list[Any]]:
        """Return one source for several sets, and the rows of each set."""
        if (pairs := self._stack(named)) is None:
            source = self._open(named)
            starts = source.examples.starts
        else:
            x, y = pairs[0] if len(pairs) == 1 else map(torch.cat, zip(*pairs, strict=True))
            source = self.place(x, y, next(iter(named)))
            starts = np.cumsum([0, *(len(inputs) for inputs, _ in pairs)])
        return source, np.split(np.arange(starts[-1]), starts[1:-1])

    def _open(self, named: dict[str, Any]) -> LazySource:
        sets = [open_set(given, name) for name, given in named.items()]
        workers = max(self.workers, *(one.workers for one in sets))
        return LazySource(Prefetcher(LazyExamples(sets), workers), self.like)

    def _stack(self, named: dict[str, Any]) -> list[tuple[Tensor, Tensor]] | None:
        """Return each set as checked tensors; None if the sets are to be read lazily."""
        with seed_globals(self.seed % (1 << 32)):
            if not all(_may_stack(given, name, self.stream) for name, given in named.items()):
                return None
            try:
                found = {name: pair(given, name) for name, given in named.items()}
            except DataTooLarge:
                raise
            except ValueError:
                # The examples of a set differ in shape, or are no numbers.
                return None
        pairs = [examples(given, name, self.pixels) for name, given in found.items()]
        if len({(x.shape[1:], y.shape[1:]) for x, y in pairs}) > 1:
            return None
        check_alike(pairs, [*named])
        return pairs


def _may_stack(given: Any, name: str, stream: bool) -> bool:
    """Return whether a set is arrays (x, y), or has such examples and need not stay lazy."""
    starts_with_array = isinstance(given, list) and given and hasattr(given[0], "shape")
    if isinstance(given, tuple) or starts_with_array:
        return is_plain_pair(given)
    if stream or isinstance(given, DataLoader):
        return False
    if is_hugging_face(given) or isinstance(given, TensorDataset):
        return True
    # Raises an error for a set that no run can read.
    return is_plain_pair(open_set(given, name).items[0])
