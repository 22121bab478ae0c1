"""Clients that draw their batches as their `DataLoader`s would, and the plan of one epoch."""

from dataclasses import dataclass, fields, replace
from typing import cast

import numpy as np

from fedlocal.data.clients.batches import BatchSize, get_client_batch_size
from fedlocal.data.clients.clients import Clients
from fedlocal.data.lazy.inputs import StreamedInputs
from fedlocal.data.lazy.loader_options import LoaderOptions
from fedlocal.utils.arrays import FloatArray, IntArray
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)


@dataclass(frozen=True, eq=False)
class LoaderClients(Clients):
    """`Clients` that follow their `DataLoader`s' batch sizes and samplers, where they have one.

    Attributes:
        options: Each client's loader options; None for a client without a loader. Sampling weights
            are in the order of `Clients.examples`.
    """

    options: tuple[LoaderOptions | None, ...] = ()

    def widths(self, batch_size: BatchSize) -> IntArray:
        return np.array([sum(self.batch_quotas(k, batch_size)) for k in range(len(self))])

    def batch_quotas(self, client: int, batch_size: BatchSize) -> list[int]:
        options = self.options[client]
        if options is not None and options.weights is not None:
            return [min(options.batch_size, self.count_epoch_examples(client))]
        return super().batch_quotas(client, self.select_batch_size(client, batch_size))

    def epochs(self, batch_size: BatchSize) -> FloatArray:
        return np.array([self.epoch(client, batch_size) for client in range(len(self))])

    def epoch(self, client: int, batch_size: BatchSize) -> float:
        steps = self.count_epoch_examples(client) / sum(self.batch_quotas(client, batch_size))
        options = self.options[client]
        return max(1.0, steps // 1) if options and options.drop_last else steps

    def draw_round_batches(
        self, client: int, steps: int, batch_size: BatchSize, rng: np.random.Generator
    ) -> IntArray:
        options = self.options[client]
        if options is None or options.weights is None:
            size = self.select_batch_size(client, batch_size)
            return super().draw_round_batches(client, steps, size, rng)
        rows = self.examples(client)
        probabilities = options.weights / options.weights.sum()
        (width,) = self.batch_quotas(client, batch_size)
        if options.replacement:
            return rng.choice(rows, (steps, width), p=probabilities)
        batches_per_epoch = self.count_epoch_examples(client) // width
        passes = [
            rng.choice(rows, (batches_per_epoch, width), False, probabilities)
            for _ in range(0, steps, batches_per_epoch)
        ]
        return np.concatenate(passes)[:steps]

    def select_batch_size(self, client: int, batch_size: BatchSize) -> int | None:
        """Return the batch size of a client's loader, or else that of the run."""
        if options := self.options[client]:
            return min(options.batch_size, self.count_epoch_examples(client))
        return get_client_batch_size(batch_size, client)

    def count_epoch_examples(self, client: int) -> int:
        """Return the number of examples that a client samples in one epoch."""
        options = self.options[client]
        size = int(self.sizes[client])
        if options is None:
            return size
        count = max(1, round(options.epoch_share * size))
        if options.weights is None or options.replacement:
            return count
        return min(count, int(np.count_nonzero(options.weights)))


def apply_loader_options(
    clients: Clients, batch_size: BatchSize, overrides_loaders: bool
) -> tuple[Clients, BatchSize]:
    """Make clients whose data came from torch `DataLoader`s use those batch sizes and samplers.

    Args:
        clients: The clients. Each follows the loader of its first example.
        batch_size: The batch size that the run was given; None for full batches.
        overrides_loaders: Whether `batch_size` overrides the loaders' sizes, as a size from the
            command line and a per-client list do.

    Returns:
        The adapted clients, and the run's batch size. This is the largest loader batch size if all
        clients use their loader's size, and otherwise `batch_size`.

    Raises:
        ValueError: A weighted sampler gives all examples of a client the weight 0.
    """
    if not isinstance(clients.x, StreamedInputs) or not clients.x.stream.examples.loaders:
        return clients, batch_size
    options = [_select_loader_options(clients, client) for client in range(len(clients))]
    sizes = {client: one.batch_size for client, one in enumerate(options) if one}
    if overrides_loaders:
        if any(size != get_client_batch_size(batch_size, k) for k, size in sizes.items()):
            log.warning(
                "local steps have batch_size=%s, and not the DataLoader's; give batch_size=%d for"
                " that",
                batch_size or 0,
                max(sizes.values()),
            )
        options = [
            one and replace(one, batch_size=get_client_batch_size(batch_size, k) or len(clients.x))
            for k, one in enumerate(options)
        ]
    elif all(options):
        batch_size = max(sizes.values())
    client_fields = {one.name: getattr(clients, one.name) for one in fields(Clients)}
    return LoaderClients(**client_fields, options=tuple(options)), batch_size


def _select_loader_options(clients: Clients, client: int) -> LoaderOptions | None:
    """Return the options of the `DataLoader` that a client's data came from; None without one.

    The weights of a `WeightedRandomSampler` are restricted to the client's examples.

    Raises:
        ValueError: All of these weights are 0.
    """
    inputs = cast(StreamedInputs, clients.x)
    examples = inputs.stream.examples
    rows = inputs.rows[clients.examples(client)]
    dataset_index = int(examples.find_dataset_indices(rows[:1])[0])
    options = examples.sets[dataset_index].options
    if options is None or options.weights is None:
        return options
    weights = options.weights[rows - examples.starts[dataset_index]]
    if not weights.any():
        raise ValueError(
            f"the WeightedRandomSampler gives all examples of client {client} the weight 0; leave"
            " such examples out of the Dataset"
        )
    return replace(options, weights=weights)


@dataclass(frozen=True)
class EpochPlan:
    """The sampling plan for one epoch over a client's examples.

    Attributes:
        size: The number of the client's examples.
        length: The number of examples drawn in one epoch.
        batch_size: The number of examples in a complete mini-batch.
        options: The options of the user's loader, or None.
    """

    size: int
    length: int
    batch_size: int
    options: LoaderOptions | None = None

    @property
    def drop_last(self) -> bool:
        """True if the user's loader leaves out an incomplete batch."""
        return self.options is not None and self.options.drop_last

    @property
    def is_weighted(self) -> bool:
        """True if the user's loader has a `WeightedRandomSampler`."""
        return self.options is not None and self.options.weights is not None

    def draw_order(self, rng: np.random.Generator) -> IntArray:
        """Draw the epoch's example order, as indices into `Clients.examples`, [length]."""
        if self.options is not None and (weights := self.options.weights) is not None:
            chances = weights / weights.sum()
            return rng.choice(self.size, self.length, self.options.replacement, chances)
        passes = [rng.permutation(self.size) for _ in range(0, self.length, self.size)]
        return np.concatenate(passes)[: self.length]


def plan_epoch(clients: Clients, client: int, batch_size: int) -> EpochPlan:
    """Return the epoch length, batch size and `DataLoader` options of the client with this id."""
    size = int(clients.sizes[client])
    if isinstance(clients, LoaderClients):
        return EpochPlan(
            size, clients.count_epoch_examples(client), batch_size, clients.options[client]
        )
    return EpochPlan(size, size, batch_size)
