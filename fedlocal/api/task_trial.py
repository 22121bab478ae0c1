"""Try a model on real batches of each set, to choose the loss and to check the targets.

Built-in methods on plain pairs make the same choice and checks inside of `objective_of`.
"""

import warnings
from collections.abc import Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.api.shift_check import check_shifted
from fedlocal.data.lazy.collated import CollatedInputs
from fedlocal.data.lazy.sources import Source, split_rows
from fedlocal.objective import Loss
from fedlocal.objective.checks.default_loss import (
    choose_loss,
    compute_squared_error,
    fit_class_axis,
)
from fedlocal.objective.checks.dry_run import KEY, DryRun, check_pairing, deep_copy
from fedlocal.objective.checks.rowwise_check import SMALL_BATCH, are_close, is_rowwise
from fedlocal.objective.checks.target_checks import check_known_targets
from fedlocal.objective.class_criteria import NLL, NOTHING, CrossEntropy
from fedlocal.objective.context_argument import without_context
from fedlocal.objective.criteria import Criterion
from fedlocal.objective.losses import cross_entropy, squared_error
from fedlocal.objective.network.forward import ForwardFunction, Task, take_scalar_loss
from fedlocal.objective.randomness.seeded_random import seed_generators
from fedlocal.objective.steps.target_weights import has_known_weights
from fedlocal.objective.widening import widen
from fedlocal.utils.arrays import IntArray
from fedlocal.vectors.global_rng import seed_globals


class _Sample(NamedTuple):
    """A model's output on a set, and the set's targets.

    Attributes:
        output: The output on the first batch.
        first: The targets of that batch.
        targets: Those of the whole set if `has_labels`, otherwise those of a few batches.
        tokens: The first input of that batch, if it is a tensor.
    """

    output: Tensor
    first: Tensor
    targets: Tensor
    has_labels: bool
    tokens: Any


@dataclass
class TaskTrial:
    """A model and the sets of its run, on the run's device.

    Attributes:
        model: The model, of which the trial takes a copy in eval mode.
        sets: The sets by name; "clients" has the training examples.
        forward: See `Task`.
        size: Number of examples in a batch, unless a `DataLoader` has its own.
        has_hooks: Whether a user's hooks may handle batches and targets, so that checks only warn.
    """

    model: nn.Module
    sets: Mapping[str, Source]
    forward: ForwardFunction | None
    size: int
    has_hooks: bool = False

    @torch.no_grad()
    def run(self, loss: Loss | None, has_metrics: bool) -> tuple[Task, Loss]:
        """Return the task, and the given or the default loss, fitted to the training targets.

        Raises:
            ValueError: The model, the loss and the examples do not fit together.
        """
        self.model = deep_copy(self.model).eval()
        with seed_globals(KEY), seed_generators(self.sets["clients"].y.new_zeros(()).long()):
            train = self._try_set("clients")
            if train is None:
                _check_balanced(loss, has_labels=False)
                return Task(), self._guess_loss() if loss is None else loss
            chosen = self._choose_loss(loss, train, has_metrics)
            try:
                self._check_sets(train, chosen)
            except ValueError as error:
                is_numeric = (
                    loss is None and chosen is cross_entropy and train.first.is_floating_point()
                )
                if not self.has_hooks:
                    advice = "; or choose a loss for such targets with loss=" * is_numeric
                    raise ValueError(f"{error}{advice}") from error.__cause__
                chosen = compute_squared_error if is_numeric else chosen
                used = "; client.loss is the squared error" * is_numeric
                warnings.warn(f"unless the method's hooks handle this: {error}{used}", stacklevel=2)
            is_scalar = train.output.dim() == 0
            output = train.output if is_scalar else widen(train.output[:1]).clone()
            rowwise = is_scalar or self._is_rowwise()
            return Task(
                self.forward,
                output,
                train.targets,
                train.has_labels,
                rowwise,
                self._select_check(chosen),
            ), chosen

    def _try_set(self, name: str) -> _Sample | None:
        """Return the sample of a set; None if only the user's hooks can run its batches."""
        source, outcomes = self.sets[name], list[tuple[Tensor, Tensor]]()
        stream = source.x.stream if isinstance(source.x, CollatedInputs) else None
        labels = source.y
        has_labels, tokens = stream is None or stream.has_labels, None
        for rows in self._select_batches(source, labels):
            batch = source.read(rows)
            tokens = tokens if outcomes else _find_tokens(batch)
            try:
                output, targets = self._prepare(source, rows).call(batch)
            except ValueError as error:
                if self.has_hooks and self.forward is None:
                    return None
                raise (stream and stream.refusal) or _name_set(name, error) from error.__cause__
            if self.has_hooks and self.forward is None and len(output) != len(rows):
                return None
            outcomes.append((outcomes[0][0] if outcomes else output, targets))
            has_labels = has_labels and targets.equal(labels[rows].to(targets))
        output, first = outcomes[0]
        alike = [targets for _, targets in outcomes if targets.shape[1:] == first.shape[1:]]
        targets = labels.to(first.dtype) if has_labels else torch.cat(alike)
        return _Sample(output, first, targets, has_labels, tokens)

    def _prepare(self, source: Source, rows: IntArray, loss: Loss = cross_entropy) -> DryRun:
        return DryRun(self.model, loss, source.x[rows], source.y[rows], Task(self.forward))

    def _select_batches(self, source: Source, labels: Tensor) -> list[IntArray]:
        """Return the first batch; also a few others if user code may change their targets."""
        x, is_collated = source.x, isinstance(source.x, CollatedInputs)
        if self.forward is None and not is_collated:
            return split_rows(x, np.arange(min(len(x), self.size)), self.size)[:1]
        rows = [0, len(x) // 2, len(x) - 1]
        rows += [int(labels.argmin()), int(labels.argmax())] if labels.dim() == 1 else []
        if isinstance(x, CollatedInputs) and x.stream.refusal:
            rows += x.stream.examples.starts[:-1].tolist()
        batches = split_rows(x, np.arange(len(x)), self.size)
        found = np.searchsorted([batch[0] for batch in batches], rows, side="right") - 1
        return [batches[index] for index in np.unique(found)]

    def _guess_loss(self) -> Loss:
        """Return the default loss by the targets alone, or by the last entry of a batch."""
        source = self.sets["clients"]
        if not isinstance(source.x, CollatedInputs):
            return choose_loss(None, source.y)
        batch = source.read(self._select_batches(source, source.y)[0])
        if not isinstance(batch, tuple | list) or not isinstance(batch[-1], Tensor):
            return cross_entropy
        return (
            compute_squared_error if batch[-1].is_floating_point() else choose_loss(None, batch[-1])
        )

    def _choose_loss(self, given: Loss | None, train: _Sample, has_metrics: bool) -> Loss:
        output, targets = train.output, train.targets
        if output.dim() == 0:
            if given is not None or has_metrics:
                raise ValueError(
                    f"{'metrics' if given is None else 'loss'}= needs outputs and targets, but"
                    " forward returns the loss; leave it out, or return (output, target)"
                )
            return take_scalar_loss
        if given is not None:
            _check_balanced(given, train.has_labels)
            return fit_class_axis(output, targets) if given is cross_entropy else given
        is_padded = not (train.has_labels or targets.is_floating_point()) and targets.dim() < 3
        if is_padded and self.forward and output.shape[:-1] == train.first.shape:
            if output.shape[-1] > 1 and (targets.dim() == 2 or (targets == NOTHING).any()):
                return CrossEntropy(ignore_index=NOTHING, class_dim=-1)
        has_channels = output.shape[2:] == targets.shape[1:] and targets.dim() > 2
        chosen = choose_loss(None if self.has_hooks or has_channels else output, targets)
        return compute_squared_error if chosen is squared_error else chosen

    def _check_sets(self, train: _Sample, loss: Loss) -> None:
        self._check_set("clients", train, loss)
        for name in [*self.sets][1:]:
            # Balanced class weights must stay those of the training examples.
            copied = deepcopy(loss) if isinstance(loss, Criterion) else loss
            self._check_set(name, self._try_set(name), copied)

    def _check_set(self, name: str, sample: _Sample | None, loss: Loss) -> None:
        if sample is None or loss is take_scalar_loss:
            return
        source, loss, output = self.sets[name], without_context(loss), widen(sample.output)
        try:
            check_known_targets(loss, output, sample.targets)
            DryRun(self.model, loss, source.x, source.y).compute_loss(sample.output, sample.first)
            check_pairing(loss, sample.output[:SMALL_BATCH], sample.first[:SMALL_BATCH])
        except ValueError as error:
            raise _name_set(name, error) from error.__cause__
        is_plain = sample.has_labels and not isinstance(source.x, CollatedInputs)
        x, y = (source.x, source.y) if is_plain else (sample.tokens, sample.first)
        if isinstance(x, Tensor):
            check_shifted(self.model, loss, {name: (x, y)})

    def _select_check(self, loss: Any) -> Any:
        """Return `Task.check`: the classes of a collated batch are known only when it is read."""
        are_collated = all(isinstance(one.x, CollatedInputs) for one in self.sets.values())
        # The checks of these two losses depend on more than the classes.
        is_fitted = isinstance(loss, NLL) or getattr(loss, "class_weights", None) is not None
        is_checked = are_collated and has_known_weights(loss) and not (is_fitted or self.has_hooks)
        return partial(check_known_targets, loss) if is_checked else None

    def _is_rowwise(self) -> bool:
        """Return False if outputs provably depend on the other examples of their batch."""
        source, task = self.sets["clients"], Task(self.forward)
        rows = split_rows(source.x, np.arange(min(len(source.x), SMALL_BATCH)), SMALL_BATCH)[0]

        def call(ids: Tensor) -> Tensor:
            return task.run(self.model, source.read(ids.numpy()))[0]

        ids = torch.from_numpy(rows[: len(rows) // 2 * 2])
        # A model may refuse batches of this size, or give them outputs of unequal shapes.
        with suppress(Exception):
            whole, halves = call(ids), torch.cat([*map(call, ids.chunk(2))])
            if halves.shape == whole.shape and are_close(whole, call(ids)):
                return is_rowwise(self.model, ids, call)
        return True


def _check_balanced(loss: Any, has_labels: bool) -> None:
    if isinstance(loss, CrossEntropy) and loss.class_weights == "balanced" and not has_labels:
        raise ValueError(
            "class_weights='balanced' needs a model that returns logits, and all labels: the last"
            " entries of the examples, or the Dataset's `targets`; give the weights as a list"
        )


def _find_tokens(batch: Any) -> Any:
    first = batch[0] if isinstance(batch, tuple | list) and batch else batch
    return first.get("input_ids") if isinstance(first, Mapping) else first


def _name_set(name: str, error: ValueError) -> ValueError:
    return error if name == "clients" else ValueError(f"{name}: {error}")
