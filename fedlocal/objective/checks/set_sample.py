"""Run a model in eval mode on a few real batches of a dataset."""

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from fedlocal.data.lazy.collated import CollatedInputs
from fedlocal.data.lazy.sources import Source, needs_per_dataset_batches, split_into_eval_batches
from fedlocal.objective.checks.dry_run import DryRun
from fedlocal.objective.checks.rowwise_check import (
    ROWWISE_SUBJECT,
    SMALL_BATCH,
    has_batch_dependence,
    is_output_batch_independent,
)
from fedlocal.objective.checks.tolerances import are_close
from fedlocal.objective.checks.trial_memory import (
    make_equal_size_batch_slices,
    raise_if_out_of_memory,
    run_check_or_skip_on_oom,
    suppress_errors_except_oom,
)
from fedlocal.objective.losses import cross_entropy
from fedlocal.objective.network.forward import Task
from fedlocal.utils.arrays import IntArray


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

    The result holds the output on the first batch, and the targets that the loss would receive.

    Args:
        task: Calls the model on a batch, and returns the output and the targets.
        model: The model in eval mode.
        source: The dataset.
        batch_size: The number of examples per batch, unless the dataset's loader defines batches.
        max_examples: The most examples in one call of the model; larger batches are split.

    Raises:
        ModelFailure: The model fails on a batch.
    """
    stream = source.x.stream if isinstance(source.x, CollatedInputs) else None
    has_labels = stream is None or stream.has_labels
    batch_targets = list[Tensor]()
    first = None
    batches = _select_probe_batches(task, source, batch_size)
    for rows in (
        one[part]
        for one in batches
        for part in make_equal_size_batch_slices(len(one), max_examples)
    ):
        dry_run = DryRun(model, cross_entropy, source.x[rows], source.y[rows], task)
        batch = source.read(rows)
        tokens = _get_first_input(batch)
        try:
            output, targets = dry_run.call_model(batch)
        except ValueError as error:
            raise_if_out_of_memory(error)
            raise ModelFailure(
                str((stream and stream.stacking_error) or error)
            ) from error.__cause__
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

    Args:
        task: Calls the model on a batch.
        model: The model in eval mode.
        source: The dataset.
        batch_size: The number of examples per batch, unless the dataset's loader defines batches.
        max_examples: The number of examples to which the first batch is cut.
        output: The model's output on that batch. If it is a scalar loss, the model runs again, and
            the logits that it passes to its loss function are counted.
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

    Args:
        task: Calls the model on a batch.
        model: The model in eval mode; random noise may be added to its parameters in place.
        source: The dataset.
        start_index: The index of the first example of the test batch.

    Returns:
        `task` with the findings in `is_random` and `is_output_batch_independent` (independent of
        the batch), or unchanged if the test cannot be run.
    """
    rows = select_batch_indices(source, SMALL_BATCH, start_index)
    probe = partial(_probe_outputs_on_examples, task, model, source)
    return run_check_or_skip_on_oom(
        ROWWISE_SUBJECT, lambda size: probe(rows[:size]), len(rows), 2, fallback=task
    )


def _probe_outputs_on_examples(
    task: Task, model: nn.Module, source: Source, rows: IntArray
) -> Task:
    """Test on the examples `rows` whether a model's outputs are random or depend on their batch.

    `task` calls the model on batches of the dataset `source`. The model's parameters may be
    perturbed in place.

    Returns:
        `task` with the findings in `is_random` and `is_output_batch_independent` (independent of
        the batch), or unchanged if the model cannot run on both the batch and its halves.
    """

    def call(ids: Tensor) -> Tensor:
        return task.run(model, source.read(ids.numpy()))[0]

    ids = torch.from_numpy(rows[: len(rows) // 2 * 2])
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


def _get_first_input(batch: Any) -> Any:
    """Return the first input of a batch, or its `input_ids` if that input is a mapping."""
    first = batch[0] if isinstance(batch, tuple | list) and batch else batch
    return first.get("input_ids") if isinstance(first, Mapping) else first
