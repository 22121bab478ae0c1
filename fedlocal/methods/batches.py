"""Draw, load and augment a client's batches in a round, and count how many the hook consumes.

A hook may also take the examples as a `Dataset` or a `DataLoader`. Both follow the round of the
hook that uses them, so `client.state` may keep them.
"""

import itertools
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple, NoReturn

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, Sampler, Subset, get_worker_info

from fedlocal.data.clients.batches import BatchSize
from fedlocal.data.clients.clients import Clients
from fedlocal.data.clients.loaders import EpochPlan, plan_epoch
from fedlocal.data.clients.sequences import BatchOrder, BatchSequences
from fedlocal.data.dataset import are_token_targets
from fedlocal.data.lazy.examples import BatchRequest, draw_transform_seeds
from fedlocal.data.lazy.sources import ExampleDataset, ExampleSet, OrderedBatches, Source
from fedlocal.data.lazy.structures import is_flat_xy_pair
from fedlocal.objective.augment import Augment, DenseTargets, NoAugment
from fedlocal.objective.network.forward import Task
from fedlocal.objective.steps.batch_reader import augment_batch
from fedlocal.rounds.attacks import Attack
from fedlocal.rounds.ledger import RoundRecord
from fedlocal.slots import Period
from fedlocal.slots.period import Epochs
from fedlocal.utils.arrays import IntArray, Rows
from fedlocal.utils.checks import MethodError
from fedlocal.vectors.rng import Purpose, create_generator
from fedlocal.vectors.transfers import copy_to_device

# Offset in the random stream, in blocks, between successive calls of `client.batches()`.
_BATCHES_RNG_STRIDE = 1 << 40
# Offset between successive passes over `client.loader()`. Only the first pass shares its random
# numbers with a call of `client.batches()`.
_EPOCH_RNG_STRIDE = _BATCHES_RNG_STRIDE + (1 << 28)


class PoisonedData(NamedTuple):
    """The training data of a data poisoning attack.

    Attributes:
        attack: The attack, with its Byzantine clients and its first round.
        source: All examples, including the poisoned ones.
        rows: For each clean example, the row of `source` that replaces it.
    """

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
        dense: How the augmentation transforms dense targets, such as masks; None if it does not.
        poison: The examples of Byzantine clients.
    """

    clients: Clients
    source: Source
    batch_size: BatchSize
    task: Task
    period: Period
    augment: Augment
    dense: DenseTargets | None
    poison: PoisonedData | None = None

    @cached_property
    def widths(self) -> IntArray:
        """The batch size of each client, [K]."""
        return self.clients.widths(self.batch_size)

    def count_tokens(self, record: RoundRecord, unfilled: int = 0) -> int | None:
        """Return the number of tokens trained on in a round; None unless the targets are tokens.

        The count follows `TrainedTokens`. `unfilled` is the number of examples that were missing
        from incomplete batches.
        """
        source = self.source
        if not are_token_targets(source.x, source.y):
            return None
        examples = int(np.dot(record.steps, self.widths[record.clients])) - unfilled
        return examples * source.y.shape[1]

    def count_steps(self, client: int, round_index: int, seed: int) -> int:
        """Return the number of batches in a client's round."""
        steps_per_epoch = np.array([self.clients.epoch(client, self.batch_size)])
        if type(self.period) is Epochs:
            shares = self.period.drawn_shares(seed, round_index, np.array([client]))
            steps_per_epoch = steps_per_epoch * shares
        return int(self.period.steps((), round_index, steps_per_epoch)[0])


@dataclass
class BatchCursor:
    """The index of a client's next batch, in a sequence of batches that continues across rounds.

    All of the client's iterators share one cursor, so each continues where another has stopped.
    """

    sequences: BatchSequences
    accepts_own_loaders: bool
    position: int = 0


class BatchDrawer:
    """Provides the training batches for one call of a client's hook, and counts their use.

    Attributes:
        client: The client's id.
        task: Calls the model on a batch.
        cursor: The client's position in its batch sequence; None with `batch_order=round`.
        steps: Number of batches that the hook has consumed, plus the steps that it has reported.
        random_steps: Number of these steps whose batches are random.
        reported_steps: Number of steps that the hook has reported with `client.count_steps`.
        missing_examples: Number of examples missing from the incomplete last batches of epochs.
        has_used_sampler: Whether a custom loader has used `draw_order`.
        successor: While `train` runs, the drawer to which loaders that `setup_client` created from
            this drawer are redirected; otherwise None.
        has_given_data: Whether the hook has taken a batch, a dataset or a loader.
        on_batch: Called before the hook gets a batch.
    """

    def __init__(
        self,
        data: TrainingData,
        client: int,
        round_index: int,
        seed: int,
        cursor: BatchCursor | None,
    ) -> None:
        self._data = data
        self._round_index = round_index
        self._seed = seed
        self._rng_offsets = itertools.count(0, _BATCHES_RNG_STRIDE)
        self._epoch_rng_offsets = itertools.count(0, _EPOCH_RNG_STRIDE)
        self.reported_steps = 0
        self.client = client
        self.cursor = cursor
        self.steps = 0
        self.random_steps = 0
        self.missing_examples = 0
        self.has_used_sampler = False
        self.successor: BatchDrawer | None = None
        self.has_given_data = False
        self.task = data.task
        self.on_batch: Callable[[], None] = lambda: None

    @cached_property
    def epoch(self) -> EpochPlan:
        """The length, batch size and sampling order of one epoch over the client's examples."""
        return plan_epoch(self._data.clients, self.client, int(self._data.widths[self.client]))

    @cached_property
    def dataset(self) -> TrainingDataset:
        """The client's examples in this round."""
        data = self._data
        examples = self._select_examples(data.clients.examples(self.client))
        rng = self._create_rng(Purpose.TRANSFORMS, _BATCHES_RNG_STRIDE // 2)
        return TrainingDataset(examples, data.augment, data.dense, rng)

    @property
    def current(self) -> BatchDrawer:
        """The drawer that a loader or dataset created from this one should use now."""
        return self.successor or self

    @property
    def has_read_dataset(self) -> bool:
        """True if this process has read an example of `dataset`."""
        return "dataset" in vars(self) and self.dataset.was_read

    @contextmanager
    def take_over_loaders(self, earlier: BatchDrawer | None) -> Iterator[None]:
        """Redirect the loaders and datasets of an `earlier` drawer to this one, within the block.

        A loader that `setup_client` created thus yields the current round's batches in `train`.
        """
        if earlier is None:
            yield
            return
        earlier.successor = self
        try:
            yield
        finally:
            earlier.successor = None

    def add_steps(self, steps: int) -> None:
        """Count local steps that the hook took on batches from a custom loader."""
        self.reported_steps += steps
        self.steps += steps
        self.random_steps += steps

    def draw_batches(self) -> RoundBatches:
        """Return the round's random batches; the first call matches `rounds/cohorts/cohort.py`."""
        data = self._data
        steps = data.count_steps(self.client, self._round_index, self._seed)
        if self.cursor is not None:
            return RoundBatches(self, self._continue_sequence(self.cursor, steps), steps)
        skip = next(self._rng_offsets)
        rng = self._create_rng(Purpose.BATCHES, skip)
        rows = data.clients.draw_round_batches(self.client, steps, data.batch_size, rng)
        batches = self._load_batches(self._select_examples(rows), rows.size, skip)
        return RoundBatches(self, batches, steps)

    def draw_order(self) -> IntArray:
        """Return the order of a new epoch, as indices into `dataset`."""
        if self.cursor is not None and not self.cursor.accepts_own_loaders:
            reject_custom_loader(self.cursor.sequences.order)
        self.has_used_sampler = True
        rng = self._create_rng(Purpose.BATCHES, next(self._epoch_rng_offsets))
        return self.epoch.draw_order(rng)

    def draw_epoch(self, steps: int, drop_last: bool) -> RoundBatches:
        """Return the `steps` batches of one pass over `client.loader()`.

        They form an epoch, whose last batch may be short. With a sequence of batches, a pass that
        need not have each example once takes the next batches of that sequence instead.
        """
        cursor = self.cursor
        if cursor is None:
            skip = next(self._epoch_rng_offsets)
            order = self.epoch.draw_order(self._create_rng(Purpose.BATCHES, skip))
            return RoundBatches(self, self._load_in_order(order, steps, skip), steps)
        has_sampler = self.epoch.is_weighted or self.epoch.length != self.epoch.size
        is_permutation = cursor.sequences.order == "epoch" and not (drop_last or has_sampler)
        # A single batch of the sequence already has all examples.
        if is_permutation and steps > 1:
            return RoundBatches(self, self._take_pass(cursor, steps), steps)
        return RoundBatches(self, self._continue_sequence(cursor, steps), steps)

    def read_all_examples(self) -> RoundBatches:
        """Return batches that hold each of the client's examples once."""
        examples = self._select_examples(np.sort(self._data.clients.examples(self.client)))
        batches = OrderedBatches(examples, int(self._data.widths[self.client]))
        return RoundBatches(self, iter(batches), len(batches))

    def _take_pass(self, cursor: BatchCursor, steps: int) -> Iterator[Any]:
        """Yield each example once, in `steps` batches; each whole batch advances the cursor."""
        width = self.epoch.batch_size
        order = cursor.sequences.draw_pass(self.client, cursor.position, width)
        for step, batch in enumerate(self._load_in_order(order, steps, next(self._rng_offsets))):
            if step < len(order) // width:
                cursor.position += 1
            yield batch

    def _load_in_order(self, order: IntArray, steps: int, skip: int) -> Iterator[Any]:
        """Return `steps` batches of the examples at `order`, which indexes `dataset`."""
        padded = np.resize(order, (steps, self.epoch.batch_size))
        examples = self._select_examples(self._data.clients.examples(self.client)[padded])
        return self._load_batches(examples, len(order), skip)

    def _continue_sequence(self, cursor: BatchCursor, steps: int) -> Iterator[Any]:
        """Yield the client's next `steps` batches, and advance the cursor as each is consumed."""
        prefetch_count = steps
        while steps:
            rows = cursor.sequences.draw(self.client, cursor.position, prefetch_count)
            examples = self._select_examples(rows)
            for batch in self._load_batches(examples, rows.size, next(self._rng_offsets)):
                steps -= 1
                cursor.position += 1
                expected_position = cursor.position
                yield batch
                if cursor.position != expected_position:
                    # Another iterator is interleaved with this one, so prefetching is wasted.
                    prefetch_count = 1
                    break

    def _select_examples(self, rows: IntArray) -> ExampleSet:
        """Return the examples at `rows`, poisoned if this client attacks in this round."""
        poison = self._data.poison
        if poison and self.client in poison.attack.ids:
            if self._round_index >= poison.attack.from_round:
                return ExampleSet(poison.source, poison.rows[rows].astype(np.int64))
        return ExampleSet(self._data.source, rows)

    def _load_batches(self, examples: ExampleSet, length: int, skip: int) -> Iterator[Any]:
        """Load, augment and yield one batch per step.

        Args:
            examples: The examples, with rows [steps, b].
            length: The number of examples to use; any further ones only pad the last batch.
            skip: The offset in the random streams of the transforms and the augmentation.
        """
        data = self._data
        rows = examples.rows
        seeds = draw_transform_seeds(self._seed, self.client, self._round_index, rows, skip)
        ends = [length - step * rows.shape[1] for step in range(len(rows))]
        requests = [
            BatchRequest(rows[step, :end], seeds[step, :end]) for step, end in enumerate(ends)
        ]
        draws = None
        for step, batch in enumerate(examples.source.iterate(requests)):
            if data.augment != NoAugment():
                images, targets = batch
                if draws is None:
                    rng = self._create_rng(Purpose.AUGMENTATION, skip)
                    height, width = images.shape[-2:]
                    drawn = data.augment.draw(rng, len(rows), rows.shape[1], (height, width))
                    draws = copy_to_device(torch.tensor(drawn, device="cpu"), images.device)
                batch_draws = draws[step, : ends[step]]
                batch = augment_batch(data.augment, data.dense, images, targets, batch_draws)
            self.random_steps += 1
            self.missing_examples += max(0, rows.shape[1] - ends[step])
            yield batch

    def _create_rng(self, purpose: Purpose, skip: int) -> np.random.Generator:
        """Return the random generator of this client and round, advanced by `skip` blocks."""
        return create_generator(self._seed, purpose, self.client, self._round_index, skip)


def reject_custom_loader(order: BatchOrder) -> NoReturn:
    """Raise MethodError because a custom data loader cannot follow the `batch_order` setting."""
    raise MethodError(
        f"batch_order={order} cannot apply to a loader that the hook or a library builds; iterate"
        " over client.batches() or client.loader(), or leave batch_order out"
    )


class RoundBatches(Iterator[Any]):
    """A single-use iterator over batches that has a length and counts each as a local step."""

    def __init__(self, drawer: BatchDrawer, batches: Iterator[Any], count: int) -> None:
        self._drawer = drawer
        self._batches = batches
        self._count = count
        self._is_exhausted = False

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> RoundBatches:
        if self._is_exhausted:
            raise MethodError(
                "these batches are used up; call client.batches() for each pass, or take"
                " client.loader()"
            )
        return self

    def __next__(self) -> Any:
        try:
            batch = next(self._batches)
        except StopIteration:
            self._is_exhausted = True
            raise
        self._drawer.steps += 1
        self._drawer.has_given_data = True
        self._drawer.on_batch()
        return batch


class TrainingDataset(ExampleDataset):
    """A client's training examples, with new random transforms and augmentation on each read.

    Attributes:
        was_read: Whether this process has read an example.
    """

    def __init__(
        self,
        examples: ExampleSet,
        augment: Augment,
        dense: DenseTargets | None,
        rng: np.random.Generator,
    ) -> None:
        super().__init__(examples)
        self._augment = augment
        self._dense = dense
        self._rng = rng
        self.was_read = False

    def collate_fn(self, items: list[Any]) -> Any:
        return self.open_reader().collate(items, int(self._create_rng().integers(1 << 32)))

    def _read_items(self, positions: IntArray) -> list[Any]:
        self.was_read = True
        rng = self._create_rng()
        seeds = rng.integers(1 << 32, size=len(positions))
        items = self.open_reader().read(BatchRequest(positions, seeds))
        if self._augment == NoAugment():
            return items
        return [self._augment_item(item, rng) for item in items]

    def _augment_item(self, item: Any, rng: np.random.Generator) -> tuple[Tensor, Any]:
        """Augment one (image, target) pair; a dense target, such as a mask, is transformed too."""
        if not is_flat_xy_pair(item) or not isinstance(item[0], Tensor):
            raise MethodError(
                f"augment={self._augment} needs examples (image, target) with a tensor as the"
                " image; iterate over client.loader(), or transform the examples in their Dataset"
            )
        image, target = item
        height, width = image.shape[-2:]
        draws = torch.tensor(self._augment.draw(rng, 1, 1, (height, width))[0], device="cpu")
        if self._dense is None:
            return self._augment.apply(image[None], draws)[0], target
        targets = torch.as_tensor(target)[None]
        images, targets = augment_batch(self._augment, self._dense, image[None], targets, draws)
        return images[0], targets[0]

    def _create_rng(self) -> np.random.Generator:
        """Return a new random generator that differs between calls and `DataLoader` workers."""
        # All workers of all epochs begin with a copy of the same generator.
        worker = get_worker_info()
        seed = int(self._rng.integers(1 << 63))
        return np.random.default_rng([seed, worker.seed if worker else 0])


class ClientDataset(Dataset[Any]):
    """The training examples of a client, on the CPU."""

    def __init__(self, drawer: BatchDrawer) -> None:
        self._drawer = drawer
        drawer.has_given_data = True

    def __len__(self) -> int:
        return len(self._drawer.dataset)

    def __getitem__(self, index: int) -> Any:
        return self._drawer.current.dataset[index]

    def __getitems__(self, indices: Sequence[int]) -> list[Any]:
        return self._drawer.current.dataset.__getitems__(indices)

    def __reduce__(self) -> Any:
        # A worker that is not forked gets the examples without the run.
        return _return_unchanged, (self._drawer.current.dataset,)

    def collate_fn(self, items: list[Any]) -> Any:
        """Join examples into a batch on the CPU, as the run does."""
        return self._drawer.current.dataset.collate_fn(items)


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
        yield from self._drawer.current.draw_epoch(len(self), self.drop_last)


class _EpochSampler(Sampler[int]):
    """Yields the indices of a client's examples in the order that the run draws for a new epoch."""

    def __init__(self, drawer: BatchDrawer) -> None:
        self._drawer = drawer

    def __len__(self) -> int:
        return self._drawer.epoch.length

    def __iter__(self) -> Iterator[int]:
        yield from self._drawer.current.draw_order().tolist()


def is_client_loader_or_dataset(value: Any) -> bool:
    """Return whether a value is a `ClientLoader`, a `ClientDataset` or a `Subset` of one.

    These have no state to save, so a method may keep them in `client.state`.
    """
    if type(value) is Subset:
        return is_client_loader_or_dataset(value.dataset)
    return isinstance(value, ClientDataset | ClientLoader)


def _return_unchanged(value: Any) -> Any:
    """Return the argument; `ClientDataset.__reduce__` needs a picklable identity function."""
    return value
