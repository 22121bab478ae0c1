"""One pass of a `DataLoader` over a client's examples."""

from dataclasses import dataclass

import numpy as np

from fedlocal.data.clients import Clients
from fedlocal.data.clients.loaders import LoaderClients
from fedlocal.data.lazy.loader_options import LoaderOptions
from fedlocal.utils.arrays import IntArray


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
