"""Select a few real examples of a dataset for dry runs, and run a model on them in eval mode."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from math import ceil
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from fedlocal.data.clients.clients import Clients, are_all_clients_remote
from fedlocal.data.lazy.inputs import CollatedInputs
from fedlocal.data.lazy.sources import Source, needs_per_dataset_batches, split_into_eval_batches
from fedlocal.objective.checks.dry_run import (
    DryRun,
    compute_forward_check_batch_limit,
    compute_gradient_check_batch_limit,
    make_equal_size_batch_slices,
    raise_if_out_of_memory,
    run_check_or_skip_on_oom,
    suppress_errors_except_oom,
)
from fedlocal.objective.checks.rowwise_check import (
    PROBE_BATCH_SIZES,
    ROWWISE_SUBJECT,
    SMALL_BATCH,
    has_batch_dependence,
    is_output_batch_independent,
)
from fedlocal.objective.checks.tolerances import are_close
from fedlocal.objective.losses import cross_entropy
from fedlocal.objective.network.forward import Task
from fedlocal.objective.network.memory_options import describe_memory_options
from fedlocal.objective.network.model import has_only_builtin_layers
from fedlocal.objective.network.writes import select_third_party_callables
from fedlocal.objective.steps.batch_reader import Trimming
from fedlocal.utils.arrays import IntArray

# Number of examples in the trial before the first round.
NUM_TRIAL_EXAMPLES = 8
# Examples of a trial with `accumulate`: enough for two micro-batches of different sizes.
_FEWEST_TRIAL_EXAMPLES = 3
# From this parameter count on, the run's batch size caps a trial, which costs several steps.
_LARGE_MODEL = 1 << 22
# Clients among which a trial looks for the one with most labels.
_COMPARED_CLIENTS = 32


class OutputAndTargetSample(NamedTuple):
    """A model's output on the first batch of a dataset, and the dataset's targets.

    Attributes:
        output: The output on the first batch.
        first: The targets of the first batch.
        targets: The targets of the whole dataset if `has_labels`, otherwise of a few batches.
        has_labels: Whether the targets that reach the loss equal the dataset's stored labels. A
            user's collation or forward function may compute other targets.
        tokens: The first input of the first batch, or its `input_ids` if it is a mapping.
    """

    output: Tensor
    first: Tensor
    targets: Tensor
    has_labels: bool
    tokens: Any


class ModelFailure(ValueError):
    """Raised if a model fails to produce an output and targets for a batch."""


def sample_outputs_and_targets(
    task: Task, model: nn.Module, source: Source, batch_size: int, max_examples: int
) -> OutputAndTargetSample:
    """Run a model on a few batches of a dataset, to learn what its outputs and targets look like.

    The result holds the output on the first batch, and the targets that the loss would receive. The
    model must be in eval mode. A batch has `batch_size` examples, unless the dataset's loader
    defines batches, and is split into calls of at most `max_examples`.

    Raises:
        ModelFailure: The model fails on a batch.
    """
    stream = source.x.stream if isinstance(source.x, CollatedInputs) else None
    has_labels = stream is None or stream.has_labels
    batch_targets = list[Tensor]()
    first = None
    batches = _select_probe_batches(task, source, batch_size)
    pieces = (
        one[part]
        for one in batches
        for part in make_equal_size_batch_slices(len(one), max_examples)
    )
    for rows in pieces:
        dry_run = DryRun(model, cross_entropy, source.x[rows], source.y[rows], task)
        batch = source.read(rows)
        first_input = batch[0] if isinstance(batch, tuple | list) and batch else batch
        tokens = first_input.get("input_ids") if isinstance(first_input, Mapping) else first_input
        try:
            output, targets = dry_run.call_model(batch)
        except ValueError as error:
            raise_if_out_of_memory(error)
            reason = (stream and stream.stacking_error) or error
            raise ModelFailure(str(reason)) from error.__cause__
        first = first or OutputAndTargetSample(output, targets, targets, False, tokens)
        has_labels = has_labels and targets.equal(source.y[rows].to(targets))
        # The first output shows the axis that `squeeze()` drops in a later batch of one example.
        task = replace(task, output=first.output)
        if targets.shape[1:] == first.first.shape[1:]:
            batch_targets.append(targets)
    assert first is not None
    targets = source.y.to(batch_targets[0].dtype) if has_labels else torch.cat(batch_targets)
    return first._replace(targets=targets, has_labels=has_labels)


def count_logits_per_example(
    task: Task, model: nn.Module, source: Source, batch_size: int, max_examples: int, output: Tensor
) -> int:
    """Return the number of logits that a model computes per example of a dataset's first batch.

    The arguments are those of `sample_outputs_and_targets`, and the `output` that it found. If that
    is a scalar loss, the model runs again, and the logits that it passes to its loss function are
    counted.
    """
    rows = _select_probe_batches(task, source, batch_size)[0][:max_examples]
    if output.dim():
        return output.numel() // len(rows)
    batch = source.read(rows)
    with _LogitCounter() as counter:
        task.run(model, batch)
    return counter.max_logits // len(rows)


class _LogitCounter(TorchFunctionMode):
    """Finds the size of the logits inside a model that computes its own loss."""

    max_logits = 0

    def __torch_function__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        if args and getattr(func, "__name__", "") in ("cross_entropy", "log_softmax", "nll_loss"):
            self.max_logits = max(self.max_logits, args[0].numel())
        return func(*args, **(kwargs or {}))


def select_batch_indices(source: Source, batch_size: int, start: int = 0) -> IntArray:
    """Return the indices of one batch of at most `batch_size` examples, beginning at `start`."""
    return split_into_eval_batches(
        source.x, np.arange(start, min(len(source.x), start + batch_size)), batch_size
    )[0]


def probe_randomness_and_batch_effects(
    task: Task, model: nn.Module, source: Source, start_index: int
) -> Task:
    """Test whether a model's outputs are random, or depend on the other examples in their batch.

    The test batch begins at `start_index`. The model must be in eval mode, and random noise may be
    added to its parameters in place.

    Returns:
        `task` with the findings in `is_random` and `is_rowwise`, or unchanged if the model cannot
        run on both the batch and its halves.
    """
    rows = select_batch_indices(source, SMALL_BATCH, start_index)

    def call(ids: Tensor) -> Tensor:
        return task.run(model, source.read(ids.numpy()))[0]

    def probe(size: int) -> Task:
        ids = torch.from_numpy(rows[: size // 2 * 2])
        # A model may refuse batches of this size, or give them outputs of unequal shapes.
        with suppress_errors_except_oom():
            whole = call(ids)
            halves = torch.cat([*map(call, ids.chunk(2))])
            if halves.shape != whole.shape:
                return task
            if are_close(whole, call(ids)):
                return replace(task, is_rowwise=is_output_batch_independent(model, ids, call))
            is_mixed = has_batch_dependence(model, ids, call, whole.device)
            return replace(task, is_rowwise=not is_mixed, is_random=True)
        return task

    return run_check_or_skip_on_oom(ROWWISE_SUBJECT, probe, len(rows), 2, fallback=task)


def _select_probe_batches(task: Task, source: Source, batch_size: int) -> list[IntArray]:
    """Choose the batches of a dataset to test a model on; return each batch's example indices.

    Normally the first batch is enough. A user's collation or forward function may change the
    targets, so then the middle and last batches, and those with the smallest and largest label, are
    added.
    """
    x = source.x
    labels = source.y
    is_collated = isinstance(source.x, CollatedInputs)
    if task.forward is None and not is_collated:
        return [select_batch_indices(source, batch_size)]
    rows = [0, len(x) // 2, len(x) - 1]
    rows += [int(labels.argmin()), int(labels.argmax())] if labels.dim() == 1 else []
    if isinstance(x, CollatedInputs) and x.stream.stacking_error:
        rows += x.stream.examples.starts[:-1].tolist()
    batches = split_into_eval_batches(x, np.arange(len(x)), batch_size)
    batch_numbers = np.searchsorted([batch[0] for batch in batches], rows, side="right") - 1
    if batch_size > 1 and len(batches[-1]) == 1 and not needs_per_dataset_batches(x):
        # A model that normalizes over its batch refuses one example, and never gets it in the run.
        batches[-1] = np.arange(len(x))[-2:]
    return [batches[index] for index in np.unique(batch_numbers)]


class DryRunBatchSizes(NamedTuple):
    """Batch sizes for the trial calls that check a model before the first round.

    Attributes:
        forward: Batch size of a trial without gradients.
        gradient: Batch size of a trial with gradients.
        covered: Total number of examples in all batches of a trial with gradients.
        least: Smallest batch size to retry with when out of memory. It is 2 unless the run itself
            uses single examples, which a model may refuse.
    """

    forward: int
    gradient: int
    covered: int
    least: int


def choose_dry_run_batch_sizes(
    model: nn.Module, loss: Any, batch_size: int, num_micro_batches: int, has_custom_forward: bool
) -> DryRunBatchSizes:
    """Choose the batch sizes for checking a model before the first round.

    `loss` is None for the default loss, and `batch_size` is the largest of the run.
    `has_custom_forward` says that a `Task` calls the model.
    """
    is_known = loss is None or not select_third_party_callables([loss])
    count = choose_num_dry_run_examples(
        num_micro_batches, model, batch_size if is_known else NUM_TRIAL_EXAMPLES
    )
    if has_custom_forward:
        count = min(choose_num_dry_run_examples(num_micro_batches, model), batch_size)
    size = min(count, compute_gradient_check_batch_limit(batch_size))
    covered = size if is_known and has_only_builtin_layers(model) else count
    return DryRunBatchSizes(count, size, covered, 1 if batch_size <= num_micro_batches else 2)


def trim_trailing_padding(
    trimming: Trimming | None, inputs: Tensor, targets: Tensor
) -> tuple[Tensor, Tensor]:
    """Cut unneeded trailing padding from a batch of token sequences; return inputs and targets.

    The batch gets the shortest length that `trimming` allows and that keeps all non-ignored
    targets. If `trimming` is None, the batch is returned unchanged.
    """
    if trimming is None:
        return inputs, targets
    length = trimming.find_length(targets)
    return inputs[:, :length].contiguous(), targets[:, :length].contiguous()


def choose_num_dry_run_examples(
    num_micro_batches: int, model: nn.Module, batch_size: int = NUM_TRIAL_EXAMPLES
) -> int:
    """Return how many examples, from 3 to 8, to test a model on before training starts.

    Large models, and runs that are configured to save memory, get fewer examples. `batch_size` is
    the largest of the run.
    """
    if num_micro_batches > 1 or describe_memory_options(model):
        return _FEWEST_TRIAL_EXAMPLES
    is_small = sum(map(Tensor.numel, model.parameters())) < _LARGE_MODEL
    # A user's layer may branch on its examples, or on their number.
    if is_small or not has_only_builtin_layers(model):
        return NUM_TRIAL_EXAMPLES
    return min(compute_gradient_check_batch_limit(batch_size), NUM_TRIAL_EXAMPLES)


def select_evenly_spaced_examples(clients: Clients, count: int) -> IntArray:
    """Return `count` example indices, evenly spaced over the data of all clients in this process.

    This gives a more varied test batch than the examples of a single client would.
    """
    chunks = [chunk for k in clients.present for chunk in clients.chunks[k]]
    indices = np.concatenate(chunks or [np.zeros(1, int)])
    return indices[np.linspace(0, len(indices) - 1, count).astype(int)]


def select_first_examples(clients: Clients, client: int, count: int) -> IntArray:
    """Return the dataset indices of a client's first `count` examples."""
    return np.concatenate([chunk[:count] for chunk in clients.chunks[client]])[:count]


def select_diverse_batch(clients: Clients, count: int) -> IntArray:
    """Return the indices of at most `count` examples of one client, with varied labels.

    Among the first 32 clients in this process, the one with the most distinct labels is chosen.
    """
    candidates = clients.present[:_COMPARED_CLIENTS].tolist()
    if not candidates:
        return select_evenly_spaced_examples(clients, count)

    def read_labels(client: int) -> Any:
        rows = clients.examples(client).astype(np.int64)
        return clients.y[rows].cpu().double().numpy() if clients.y.dim() == 1 else rows

    client = max(candidates, key=lambda one: len(np.unique(read_labels(one))))
    rows = clients.examples(client)[np.argsort(read_labels(client), kind="stable")]
    count = min(count, int(clients.widths(count)[client]))
    return rows[np.linspace(0, len(rows) - 1, count).astype(int)].astype(np.int64)


def iterate_probe_batches(
    clients: Clients,
    read_examples: Callable[[IntArray], tuple[Tensor, Tensor]],
    model: nn.Module,
    batch_size: int,
) -> Iterator[Tensor]:
    """Yield batches of inputs for testing whether an output depends on the rest of its batch.

    `batch_size` is that of evaluations. If all clients are remote, the inputs are random.
    """
    count = NUM_TRIAL_EXAMPLES if describe_memory_options(model) else max(PROBE_BATCH_SIZES)
    size = min(count, compute_forward_check_batch_limit(batch_size))
    if are_all_clients_remote(clients.here):
        yield draw_placeholder_examples(*read_examples(np.zeros(size, int)))[0]
        return
    rows = np.arange(min(len(clients.x), count))
    if clients.here is not None:
        rows = np.concatenate([clients.examples(k) for k in clients.here])[:count]
    # Neighbors may be alike, as in data that are sorted by length.
    places = np.resize(rows, (min(size, len(rows)), ceil(len(rows) / size)))
    yield from (read_examples(column.copy())[0] for column in places.T)


def draw_placeholder_examples(x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
    """Return stand-in (inputs, targets) for testing a model when all real examples are remote.

    The inputs are Gaussian noise in the shape of `x`, because zeros could hide that the model
    changes its buffers. Integer inputs, and the targets `y`, are returned unchanged.
    """
    if not x.is_floating_point():
        return x, y
    generator = torch.Generator().manual_seed(NUM_TRIAL_EXAMPLES)
    return torch.randn(x.shape, generator=generator, dtype=x.dtype).to(x), y
