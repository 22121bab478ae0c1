"""Draw, read and augment the batches of one client's round, and count those that it takes."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from fedlocal.data.clients import Clients
from fedlocal.data.clients.batch_sizes import BatchSize
from fedlocal.data.clients.loaders import draw_client_batches
from fedlocal.data.dataset import are_token_targets
from fedlocal.data.lazy.examples import Request, draw_transform_seeds
from fedlocal.data.lazy.sources import ExampleSet, OrderedBatches, Source
from fedlocal.methods.errors import MethodError
from fedlocal.objective.augment import Augment, DenseTargets, NoAugment
from fedlocal.objective.network.forward import Task
from fedlocal.objective.steps.batch_reader import augment_batch
from fedlocal.rounds.attacks import Attack
from fedlocal.rounds.ledger import RoundRecord
from fedlocal.slots import Period
from fedlocal.slots.period import Epochs
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.row_indices import Rows
from fedlocal.vectors.rng import Purpose, generator

# Blocks of random numbers between the draws for two calls of `client.batches()`.
_STRIDE = 1 << 40


class Poison(NamedTuple):
    """An attack on data. source: All examples. rows: The one that replaces each clean example."""

    attack: Attack
    source: Source
    rows: Rows


@dataclass(frozen=True, eq=False)
class TrainingData:
    """The clients' training examples, and how their batches are drawn.

    Attributes:
        clients: Assignment of the examples to clients.
        source: The examples.
        batch_size: The run's batch size; None for full batches.
        task: Calls the model on a batch.
        period: Gives the number of batches in a round.
        augment: The augmentation of local steps.
        dense: How the augmentation moves the targets; None if it leaves them alone.
        poison: The examples of Byzantine clients.
    """

    clients: Clients
    source: Source
    batch_size: BatchSize
    task: Task
    period: Period
    augment: Augment
    dense: DenseTargets | None
    poison: Poison | None = None

    @cached_property
    def widths(self) -> IntArray:
        """Examples in a batch of each client, [K]."""
        return self.clients.widths(self.batch_size)

    def count_tokens(self, record: RoundRecord) -> int | None:
        """Return the tokens of a round as `TrainedTokens` counts them; None for other targets."""
        source = self.source
        if not are_token_targets(source.x, source.y):
            return None
        return int(np.dot(record.steps, self.widths[record.clients])) * source.y.shape[1]

    def count_steps(self, client: int, round_index: int, seed: int) -> int:
        """Return the number of batches in a client's round."""
        epoch = np.array([self.clients.epoch(client, self.batch_size)])
        if type(self.period) is Epochs:
            epoch = epoch * self.period.drawn_shares(seed, round_index, np.array([client]))
        return int(self.period.steps((), round_index, epoch)[0])

    def select_examples(self, client: int, round_index: int, rows: IntArray) -> ExampleSet:
        """Return the examples that a client trains on in place of these clean ones."""
        poison = self.poison
        if poison and client in poison.attack.ids and round_index >= poison.attack.from_round:
            return ExampleSet(poison.source, poison.rows[rows].astype(np.int64))
        return ExampleSet(self.source, rows)


class BatchDrawer:
    """Draws the batches for one call of a client's hook.

    Attributes:
        steps: Number of batches that the hook has taken.
        drawn: Number of random batches among them.
        on_batch: Is called before the hook gets a batch.
    """

    def __init__(self, data: TrainingData, client: int, round_index: int, seed: int) -> None:
        self._data, self._client, self._round_index, self._seed = data, client, round_index, seed
        self._calls = self.steps = self.drawn = 0
        self.task = data.task
        self.on_batch: Callable[[], None] = lambda: None

    def draw(self) -> "RoundBatches":
        """Return random batches; those of the first call are the ones of `rounds/cohort.py`."""
        data, client, skip = self._data, self._client, self._calls * _STRIDE
        self._calls += 1
        count = data.count_steps(client, self._round_index, self._seed)
        rng = self._create_rng(Purpose.BATCHES, skip)
        rows = draw_client_batches(data.clients, client, count, data.batch_size, rng)
        examples = data.select_examples(client, self._round_index, rows)
        return RoundBatches(self, self._read(examples.source, examples.rows, skip), count)

    def read_all(self) -> "RoundBatches":
        """Return batches that hold each of the client's examples once."""
        data, client = self._data, self._client
        rows = np.sort(data.clients.examples(client))
        examples = data.select_examples(client, self._round_index, rows)
        batches = OrderedBatches(examples, int(data.widths[client]))
        return RoundBatches(self, iter(batches), len(batches))

    def _read(self, source: Source, rows: IntArray, skip: int) -> Iterator[Any]:
        data, draws = self._data, None
        seeds = draw_transform_seeds(self._seed, self._client, self._round_index, rows, skip)
        for step, batch in enumerate(source.iterate([*map(Request, rows, seeds)])):
            if data.augment != NoAugment():
                images, targets = batch
                draws = self._draw_augmentation(rows, images, skip) if draws is None else draws
                batch = augment_batch(data.augment, data.dense, images, targets, draws[step])
            self.drawn += 1
            yield batch

    def _draw_augmentation(self, rows: IntArray, images: Tensor, skip: int) -> Tensor:
        rng, (height, width) = self._create_rng(Purpose.AUGMENTATION, skip), images.shape[-2:]
        draws = self._data.augment.draw(rng, len(rows), rows.shape[1], (height, width))
        return torch.tensor(draws, device=images.device)

    def _create_rng(self, purpose: Purpose, skip: int) -> np.random.Generator:
        return generator(self._seed, purpose, self._client, self._round_index, skip)


class RoundBatches(Iterator[Any]):
    """An iterator over batches that has a length, and refuses to start a second pass."""

    def __init__(self, drawer: BatchDrawer, batches: Iterator[Any], count: int) -> None:
        self._drawer, self._batches, self._count = drawer, batches, count
        self._is_exhausted = False

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> "RoundBatches":
        if self._is_exhausted:
            raise MethodError("these batches are used up; call client.batches() for each pass")
        return self

    def __next__(self) -> Any:
        try:
            batch = next(self._batches)
        except StopIteration:
            self._is_exhausted = True
            raise
        self._drawer.steps += 1
        self._drawer.on_batch()
        return batch
