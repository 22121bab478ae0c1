"""Gradient accumulation for a batch of any structure, for a `Strategy` or a `Method`.

A batch is split after its collation, so that padding and random masks are those of the whole batch.
Each micro-batch is weighted by the number by which its loss has divided.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import is_dataclass
from functools import partial
from math import isclose
from typing import Any

import torch
from torch import Tensor

from fedlocal.data.lazy.structures import is_array, map_dataclass_fields, map_nested_values
from fedlocal.objective.steps.accumulation import split_evenly
from fedlocal.objective.steps.loss_means import LossDivisorTracker, MeanTerm
from fedlocal.utils.errors import HookError
from fedlocal.utils.run_warnings import get_logger, log_warning_once

log = get_logger(__name__)

ACCUMULATE_ADVICE = "; remove accumulate, and lower batch_size to save memory"
# Python scalars: a list of them is split like a tensor, and a single one is passed on unchanged.
_SCALAR_TYPES = str | bytes | int | float | None


def backward_in_micro_batches(
    compute_loss: Callable[[Any], Tensor],
    batch: Any,
    micro_batch_count: int,
    trained_parameters: Iterable[Tensor],
) -> Tensor:
    """Accumulate a batch's gradients in `.grad` over micro-batches; return its scalar loss.

    Args:
        compute_loss: Returns the mean loss of a micro-batch.
        batch: The collated batch.
        micro_batch_count: Number of micro-batches; capped at the number of examples.
        trained_parameters: The trained tensors, which must have no gradients yet.

    Raises:
        HookError: The batch cannot be split, or its loss is not a weighted mean of the
            micro-batches' losses.
    """
    size = _count_examples(batch)
    means = list[list[MeanTerm]]()
    sums = list[list[Tensor]]()
    losses = list[Tensor]()
    loss = torch.zeros(())
    unit = total = 0.0
    for rows in split_evenly(size, min(micro_batch_count, size)):
        part = _map_batch_fields(lambda column, rows=rows: column[rows], batch)
        with LossDivisorTracker() as tracker:
            loss = compute_loss(part)
        means.append(tracker.get_means(loss))
        sums.append(tracker.get_sums(loss) if means[-1] else [])
        weight = means[-1][0].divisor if means[-1] else rows.stop - rows.start
        # A mean over no target may be NaN.
        if weight:
            # The total is not known yet. An estimate keeps gradients of 16 bits in their range.
            unit = unit or weight * micro_batch_count
            total += weight / unit
            loss = loss * (weight / unit)
            losses.append(loss.detach())
            if loss.requires_grad:
                loss.backward()
        # This frees the graph of a micro-batch without targets.
        loss = loss.detach()
    _check_proportional_divisors(means)
    _reject_mixed_sum_and_mean_loss(sums)
    _warn_of_empty_micro_batch([part[0] for part in means if part], size)
    for tensor in trained_parameters:
        if tensor.grad is not None:
            tensor.grad.div_(total)
    return torch.stack(losses).sum() / total if losses else loss


def _count_examples(batch: Any) -> int:
    """Return the size of a collated batch; raise HookError if its entries differ in length."""
    sizes = set[int]()
    _map_batch_fields(lambda column: sizes.add(len(column)), batch)
    if len(sizes) != 1:
        raise HookError(
            "accumulate splits the first dimension of a batch's entries, but their lengths are"
            f" {sorted(sizes)}{ACCUMULATE_ADVICE}"
        )
    return sizes.pop()


def _map_batch_fields(function: Callable[[Any], Any], batch: Any) -> Any:
    """Return a nested batch with `function` applied to each entry that has one item per example.

    These entries are arrays, tensors, and lists of strings or numbers. Scalars are kept, and a
    value of an unknown type raises HookError.
    """

    def map_entry(value: Any) -> Any:
        if isinstance(value, _SCALAR_TYPES) or (is_array(value) and not value.ndim):
            return value
        if is_array(value) or _is_scalar_list(value):
            return function(value)
        if is_dataclass(type(value)):
            return map_dataclass_fields(partial(_map_batch_fields, function), value)
        raise HookError(
            f"accumulate cannot split a batch with a {type(value).__name__}{ACCUMULATE_ADVICE}"
        )

    return map_nested_values(map_entry, batch, _is_scalar_list)


def _is_scalar_list(value: Any) -> bool:
    """Return whether a value is a non-empty list or tuple of strings, numbers or None."""
    is_filled = isinstance(value, tuple | list) and len(value) > 0
    return is_filled and all(isinstance(one, _SCALAR_TYPES) for one in value)


def _check_proportional_divisors(means: Sequence[Sequence[MeanTerm]]) -> None:
    """Raise HookError if no single weight per micro-batch suits all terms of the loss.

    For example, gradient accumulation would be wrong for a mean over tokens plus a mean over
    examples of different lengths. `means[i]` lists the averaged terms in the loss of micro-batch i.
    """
    terms = [*zip(*means, strict=False)]
    is_regular = len({*map(len, means)}) == 1
    if not (is_regular and all(_has_compatible_divisors(term, terms[0]) for term in terms[1:])):
        divisors = [[mean.divisor for mean in part] for part in means]
        raise HookError(
            "accumulate needs one weight for each micro-batch, but their losses combine means over"
            f" {divisors} targets (a penalty on parameters must be the last term)"
            f"{ACCUMULATE_ADVICE}"
        )


def _reject_mixed_sum_and_mean_loss(sums: Sequence[Sequence[Tensor]]) -> None:
    """Raise HookError if a loss mixes means with a sum over the examples of the batch.

    Gradient accumulation would scale that sum wrongly. `sums[i]` lists the summed terms in the loss
    of micro-batch i. A term that is equal in all micro-batches, such as a weight penalty, is
    allowed.
    """
    for first, *others in zip(*sums, strict=False):
        if not all(first.isclose(other, equal_nan=True) for other in others):
            raise HookError(
                "accumulate needs a loss that is a mean, but one term is a sum over the batch;"
                " divide that term by its number of targets"
                f"{ACCUMULATE_ADVICE.replace(';', ', or')}"
            )


def _warn_of_empty_micro_batch(means: Sequence[MeanTerm], batch_size: int) -> None:
    """Warn once if a micro-batch without targets seems to be counted as having one target.

    This happens if a masked loss divides by `max(count, 1)`, and makes the accumulated gradient too
    small. `means` holds the value and the divisor of the first loss term in each micro-batch.
    """
    has_mask = sum(mean.divisor for mean in means) != batch_size
    if has_mask and any(mean.divisor == 1 and not mean.value for mean in means):
        log_warning_once(
            log,
            "accumulate counts one target in a micro-batch whose loss is 0; if your loss divides"
            " by max(count, 1), the steps are too short, so write count.clamp(min=1)",
        )


def _has_compatible_divisors(term: Sequence[MeanTerm], first_term: Sequence[MeanTerm]) -> bool:
    """Return whether two averaged terms of a loss can use the same micro-batch weights.

    Each argument holds one term's value and divisor (such as its token count) in every micro-batch.
    The terms are compatible if their divisors are proportional, or if `term` is the same in all
    micro-batches.
    """
    total = sum(mean.divisor for mean in term)
    first_total = sum(mean.divisor for mean in first_term)
    is_proportional = (first_total != 0 or total == 0) and all(
        isclose(mean.divisor * first_total, other.divisor * total, rel_tol=1e-6)
        for mean, other in zip(term, first_term, strict=True)
    )
    return is_proportional or all(mean == term[0] for mean in term)
