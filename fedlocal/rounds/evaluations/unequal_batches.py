"""Join the outputs of batches with unequal shapes, such as dynamically padded sequences."""

from collections.abc import Callable
from functools import cached_property
from math import isclose, isnan

import torch
from torch import Tensor

from fedlocal.objective.accuracy import convert_targets_to_labels
from fedlocal.objective.class_criteria import TORCH_IGNORE_INDEX
from fedlocal.objective.metrics import Evaluated
from fedlocal.rounds.evaluations.extra_metrics import Scores
from fedlocal.utils.errors import HookError


class RaggedBatchConcatenator:
    """Concatenates the outputs and targets of evaluation batches that differ in shape.

    Batches of sequences may differ in length, for example. `padded` pads them to one shape, and
    `flat` reshapes them to one row per target, such as a token.
    """

    def __init__(self, parts: list[Evaluated]) -> None:
        self._parts = parts

    @cached_property
    def flat(self) -> Evaluated:
        """All batches with one row for each target."""
        return _concatenate_batches([_flatten_batch(part) for part in self._parts])

    @cached_property
    def padded(self) -> Evaluated | None:
        """All batches with one row for each example; None if no target can mark the padding."""
        if (padding := self._find_padding()) is None:
            return None
        outputs = _pad_and_concatenate([part.outputs for part in self._parts], 0)
        targets = _pad_and_concatenate([part.targets for part in self._parts], padding)
        if not any((part.targets == padding).any() for part in self._parts):
            # Code that has never met this target may index by it, which is fatal on a GPU.
            outputs = outputs.cpu()
            targets = targets.cpu()
        return self._parts[0]._replace(outputs=outputs, targets=targets)

    def pad_if_invariant(self, function: Callable[[Evaluated], Scores]) -> Evaluated | None:
        """Return the padded batches; None if padding changes a function's scores on any batch."""
        if (padded := self.padded) is None:
            return None
        sizes = [len(part.targets) for part in self._parts]
        padded_outputs = padded.outputs.split(sizes)
        padded_targets = padded.targets.split(sizes)
        has_value = False
        for part, outputs, targets in zip(self._parts, padded_outputs, padded_targets, strict=True):
            before = _try_metric(function, part)
            after = _try_metric(function, part._replace(outputs=outputs, targets=targets))
            if before.keys() != after.keys():
                return None
            if not all(isclose(before[key], after[key], rel_tol=1e-5) for key in before):
                return None
            has_value |= bool(before)
        return padded if has_value else None

    def _find_padding(self) -> int | None:
        """Return a target value that scores ignore, preferably the batches' padding; or None."""
        forms = {(part.rule, part.outputs.dim(), part.targets.dim()) for part in self._parts}
        rule = self._parts[0].rule
        if rule is None or len(forms) > 1 or not self._parts[0].targets.dtype.is_signed:
            return None
        lowest = min(int(part.targets.min()) for part in self._parts if part.targets.numel())
        if lowest < rule.lowest:
            return lowest
        return TORCH_IGNORE_INDEX if rule.ignored is None else rule.ignored


def _try_metric(function: Callable[[Evaluated], Scores], batch: Evaluated) -> dict[str, float]:
    """Return a metric's scores on a batch, except None and NaN; {} if it raises an error."""
    try:
        scores = function(batch)
    except Exception:  # Functions of users may raise anything.
        return {}
    return {key: value for key, value in scores.items() if value is not None and not isnan(value)}


def _pad_and_concatenate(tensors: list[Tensor], value: int) -> Tensor:
    """Concatenate tensors after padding the end of every axis but the first."""
    sizes = [len(one) for one in tensors]
    shape = map(max, zip(*(one.shape[1:] for one in tensors), strict=True))
    padded = tensors[0].new_full((sum(sizes), *shape), value)
    for rows, one in zip(padded.split(sizes), tensors, strict=True):
        rows[tuple(map(slice, one.shape))] = one
    return padded


def _flatten_batch(batch: Evaluated) -> Evaluated:
    """Reshape a batch's outputs and targets to one row per target, such as a token or a pixel.

    Raises:
        HookError: The outputs are not class scores, and do not have one value per target.
    """
    output, targets, rule, _ = batch
    if rule is not None and rule.axis is not None:
        if targets.shape == output.shape:
            targets = convert_targets_to_labels(output, targets, rule)
        output = output.movedim(rule.axis, -1)
        rule = rule._replace(axis=1)
    elif output.numel() != targets.numel():
        raise HookError(
            "the outputs of two batches differ in shape, and have no entry for each target;"
            " let forward return the loss, and compute other scores in a fedlocal.ModelMetric"
        )
    output = output.reshape(targets.numel(), -1).squeeze(1)
    return batch._replace(outputs=output, targets=targets.flatten(), rule=rule)


def _concatenate_batches(batches: list[Evaluated]) -> Evaluated:
    """Concatenate the outputs and the targets of several batches along the first axis."""
    outputs = torch.cat([batch.outputs for batch in batches])
    return batches[-1]._replace(
        outputs=outputs, targets=torch.cat([batch.targets for batch in batches])
    )
