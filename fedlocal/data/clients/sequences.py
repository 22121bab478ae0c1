"""Draw mini-batches that depend on a client's count of steps, and not on the rounds.

Each client has one endless sequence of batches, and its *position* is the number that it has taken.
The sequence consists of blocks with generators of their own, so any process can begin at any
position. The last block is cached, so a large client is shuffled once in an epoch.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from math import ceil
from typing import Any, Literal, get_args

import numpy as np

from fedlocal.data.clients.batches import (
    BatchSize,
    get_client_batch_size,
    interleave_batch_pairs,
    plan_batch_pairs,
    plan_batches,
)
from fedlocal.data.clients.clients import Clients, compute_batch_cap
from fedlocal.data.clients.loaders import EpochPlan, LoaderClients, plan_epoch
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.rng import Purpose, create_generator

BatchOrder = Literal["round", "epoch", "replacement"]

# Minimum draws per block, to amortize creating its generator. Changing it changes the batches.
_MIN_BLOCK_DRAWS = 512
# Blocks of random numbers between the generators of a client's pools.
_POOL_STRIDE = 1 << 40
# Limit of the cache for small clients, whose blocks are cheap; large clients are always cached.
_MAX_CACHED_CLIENTS = 1 << 14


def check_batch_order(batch_order: Any) -> None:
    """Raise ValueError for an unknown `batch_order`."""
    if batch_order not in ("auto", *get_args(BatchOrder)):
        raise ValueError(
            f"batch_order must be auto, round, epoch or replacement, got {batch_order!r}"
        )


@dataclass(eq=False)
class _SubsetBatchSampler:
    """A sampler that draws a fixed number of examples per step from a subset of a client's data.

    It samples a block of consecutive steps at a time, and caches the last block.

    Attributes:
        rows: Indices of the examples in the subset.
        block_steps: Number of steps in a block.
        draw_block: Samples one block as indices into `rows`, [block_steps, examples per step].
    """

    rows: IntArray
    block_steps: int
    draw_block: Callable[[np.random.Generator], IntArray]
    _last: tuple[int, IntArray] | None = None

    def draw(
        self, position: int, steps: int, create_rng: Callable[[int], np.random.Generator]
    ) -> IntArray:
        """Return example indices [steps, columns], starting at the step `position`.

        `create_rng` returns the random generator for a block's index.
        """
        parts = list[IntArray]()
        block_index, offset = divmod(position, self.block_steps)
        while steps > 0 or not parts:
            if self._last is None or self._last[0] != block_index:
                self._last = block_index, self.draw_block(create_rng(block_index))
            parts.append(self._last[1][offset : offset + steps])
            steps -= len(parts[-1])
            block_index += 1
            offset = 0
        return self.rows[parts[0] if len(parts) == 1 else np.concatenate(parts)]


@dataclass(frozen=True, eq=False)
class BatchSequences:
    """An endless, reproducible sequence of mini-batches for each client, continued across rounds.

    A batch depends on how many batches the client has taken before, and not on the round.

    Attributes:
        clients: Assignment of the examples to clients.
        batch_size: The run's batch size.
        order: "epoch" for shuffled epochs, or "replacement" for sampling with replacement.
        seed: The run's seed.
        smallest_half: Minimum size of each batch if a step has two disjoint batches (see
            `draw_batch_pairs`); 0 if a step has one batch.
    """

    clients: Clients
    batch_size: BatchSize
    order: BatchOrder
    seed: int
    smallest_half: int = 0
    _pools: dict[int, list[_SubsetBatchSampler]] = field(
        default_factory=dict, init=False, repr=False
    )

    def draw(self, client: int, position: int, steps: int) -> IntArray:
        """Return example indices [steps, b] for a client that has taken `position` batches."""
        pools = self._pools.get(client)
        if pools is None:
            pools = self._create_pools(client)
            has_room = len(self._pools) < _MAX_CACHED_CLIENTS
            if has_room or self.clients.sizes[client] > _MIN_BLOCK_DRAWS:
                self._pools[client] = pools
        if not pools:
            held, *others = self.clients.chunks[client]
            rows = self.clients.examples(client) if others else held
            rows = np.repeat(rows, 2) if self.smallest_half else rows
            return np.broadcast_to(rows, (steps, len(rows)))
        columns = [
            pool.draw(position, steps, partial(self._create_rng, client, index))
            for index, pool in enumerate(pools)
        ]
        if self.smallest_half:
            return interleave_batch_pairs(columns)
        return columns[0] if len(columns) == 1 else np.concatenate(columns, axis=1)

    def draw_pass(self, client: int, position: int, width: int) -> IntArray:
        """Return a permutation of a client's examples, as indices into `Clients.examples`.

        It has the whole batches of the shuffled epoch in which `position` lies, rotated to begin at
        that position, and then the examples that the epoch skips. `width` is the batch size.
        """
        indices = np.arange(self.clients.sizes[client])
        steps = len(indices) // width
        offset = position % steps
        sampler = _create_shuffled_sampler(indices, width)
        batches = sampler.draw(position - offset, steps, partial(self._create_rng, client, 0))
        order = np.roll(batches, -offset, axis=0).ravel()
        return np.concatenate([order, np.delete(indices, order)])

    def _create_rng(self, client: int, pool: int, block: int) -> np.random.Generator:
        return create_generator(
            self.seed, Purpose.BATCH_SEQUENCE, client, block, pool * _POOL_STRIDE
        )

    def _create_pools(self, client: int) -> list[_SubsetBatchSampler]:
        """Create a mini-batch sampler for each subset of a client's data; [] for full batches."""
        clients = self.clients
        chunks = clients.chunks[client]
        size = get_client_batch_size(self.batch_size, client)
        create = (
            _create_shuffled_sampler if self.order == "epoch" else _create_sampler_with_replacement
        )
        if self.smallest_half:
            if clients.sizes[client] < 2 * self.smallest_half:
                return []
            strata = plan_batch_pairs(chunks, size, compute_batch_cap(clients, client, size))
            return [create(rows, 2 * quota) for rows, quota in strata]
        if isinstance(clients, LoaderClients):
            epoch = plan_epoch(clients, client, sum(clients.batch_quotas(client, self.batch_size)))
            if epoch.is_weighted:
                return [_create_weighted_sampler(clients.examples(client), epoch)]
            size = clients.select_batch_size(client, self.batch_size)
        cap = compute_batch_cap(clients, client, size)
        fits_cap = cap is None or clients.sizes[client] <= cap
        if size is None or (size >= len(chunks[0]) and fits_cap):
            return []
        return [create(rows, quota) for rows, quota in plan_batches(chunks, size, cap)]


def _create_shuffled_sampler(rows: IntArray, width: int) -> _SubsetBatchSampler:
    """Create a sampler that draws mini-batches from `rows` in shuffled epochs."""
    passes = ceil(_MIN_BLOCK_DRAWS / len(rows))
    steps = passes * (len(rows) // width)
    return _SubsetBatchSampler(
        rows, steps, partial(_draw_shuffled_epochs, len(rows), passes, width)
    )


def _draw_shuffled_epochs(size: int, passes: int, width: int, rng: np.random.Generator) -> IntArray:
    """Cut `passes` permutations of 0..size-1 into batches of `width`, dropping incomplete ones."""
    # The smallest possible dtype keeps the cache small.
    orders = np.tile(np.arange(size, dtype=np.min_scalar_type(size)), (passes, 1))
    rng.permuted(orders, axis=1, out=orders)
    return orders[:, : size - size % width].reshape(-1, width)


def _create_sampler_with_replacement(rows: IntArray, width: int) -> _SubsetBatchSampler:
    """Create a sampler that draws mini-batches from `rows` with replacement."""
    steps = ceil(_MIN_BLOCK_DRAWS / width)
    return _SubsetBatchSampler(
        rows, steps, partial(_draw_with_replacement, len(rows), steps, width)
    )


def _draw_with_replacement(size: int, steps: int, width: int, rng: np.random.Generator) -> IntArray:
    """Draw uniform indices in 0..size-1 with replacement, [steps, width]."""
    return rng.integers(size, size=(steps, width)).astype(np.min_scalar_type(size))


def _create_weighted_sampler(rows: IntArray, epoch: EpochPlan) -> _SubsetBatchSampler:
    """Create a mini-batch sampler over `rows` that imitates a `WeightedRandomSampler`."""
    assert epoch.options is not None
    steps = epoch.length // epoch.batch_size
    if epoch.options.replacement:
        # Each block reads all weights, however short the sampler's epoch is.
        steps = ceil(max(_MIN_BLOCK_DRAWS, len(rows)) / epoch.batch_size)
    block = EpochPlan(epoch.size, steps * epoch.batch_size, epoch.batch_size, epoch.options)
    return _SubsetBatchSampler(rows, steps, partial(_draw_weighted_batches, block))


def _draw_weighted_batches(block: EpochPlan, rng: np.random.Generator) -> IntArray:
    """Sample `block.length` of a client's examples by their weights, as batches [steps, b]."""
    return block.draw_order(rng).reshape(-1, block.batch_size)
