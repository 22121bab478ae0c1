"""Gradient accumulation: compute a batch's gradient from micro-batches, whatever its structure.

A batch is split after its collation, so that padding and random masks are those of the whole batch.
Each micro-batch is weighted by the number by which its loss has divided.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import is_dataclass
from functools import partial
from math import isclose
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from fedlocal.data.lazy.structures import is_array, map_dataclass_fields, map_nested_values
from fedlocal.objective.gradients import Batch, StepGradient
from fedlocal.objective.precision import widen_to_float32
from fedlocal.objective.randomness.random_ops import KeyedStream
from fedlocal.utils.checks import HookError
from fedlocal.utils.run_warnings import get_logger, log_warning_once
from fedlocal.utils.user_code import read_signature
from fedlocal.vectors.trees import Tree, is_absent, leaves, take, tree_map, unflatten_like

log = get_logger(__name__)

ACCUMULATE_ADVICE = "; remove accumulate, and lower batch_size to save memory"
# Python scalars: a list of them is split like a tensor, and a single one is passed on unchanged.
_SCALAR_TYPES = str | bytes | int | float | None

_DIVISIONS = ("div", "div_", "divide", "true_divide", "__truediv__", "__itruediv__")
# Functions that keep a divisor from being 0, and conversions of their results.
_GUARDS = ("clamp", "clamp_min", "clip", "max", "maximum", "where", "float", "to")

# With gradient accumulation, a batch of more tokens than this is read one micro-batch at a time.
_TOKENS_AT_ONCE = 1 << 20
# A batch of up to this many times `micro_batch` examples is not split into micro-batches.
_MAX_UNSPLIT_FACTOR = 16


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
    sizes = set[int]()
    _map_batch_fields(lambda column: sizes.add(len(column)), batch)
    if len(sizes) != 1:
        raise HookError(
            "accumulate splits the first dimension of a batch's entries, but their lengths are"
            f" {sorted(sizes)}{ACCUMULATE_ADVICE}"
        )
    size = sizes.pop()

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


class MeanTerm(NamedTuple):
    """One averaged term of a loss, with the number by which its sum was divided.

    Gradient accumulation weights each micro-batch by this divisor.

    Attributes:
        value: The mean, a scalar tensor.
        divisor: The total weight of the targets that it averages.
    """

    value: Tensor
    divisor: float


class LossDivisorTracker(TorchFunctionMode):
    """Torch function mode that records which means make up a loss, and what each divides by.

    Gradient accumulation needs these divisors, such as the number of non-padding tokens, to weight
    micro-batches. A later division of a mean is included in its divisor.

    >>> import torch
    >>> logits = torch.zeros(3, 2, requires_grad=True)
    >>> with LossDivisorTracker() as tracker:
    ...     loss = F.cross_entropy(logits, torch.tensor([0, -100, 1])) / 5 + logits.mean()
    >>> [mean.divisor for mean in tracker.get_means(loss)]
    [10.0, 6.0]
    """

    def __init__(self) -> None:
        super().__init__()
        self._means = WeakIdKeyDictionary()
        self._sums = WeakIdKeyDictionary()
        self._guarded_zeros = WeakIdKeyDictionary()

    def get_means(self, loss: Tensor) -> list[MeanTerm]:
        """Return the means on which a loss depends."""
        return self._means.get(loss) or []

    def get_sums(self, loss: Tensor) -> list[Tensor]:
        """Return the sums that enter a loss without a division."""
        return self._sums.get(loss) or []

    def __torch_function__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        if isinstance(result, Tensor) and result.dim() <= 1:
            self._record_call(func, args, kwargs or {}, result)
        return result

    def _record_call(self, func: Any, args: Any, kwargs: dict[str, Any], result: Tensor) -> None:
        """Record which means, sums and clamped zeros the result of a torch call derives from."""
        groups = (one if isinstance(one, list | tuple) else [one] for one in args)
        tensors = [one for group in groups for one in group if isinstance(one, Tensor)]
        name = getattr(func, "__name__", "")
        if result.requires_grad and name not in (*_DIVISIONS, "mean"):
            self._sums[result] = [total for one in tensors for total in self.get_sums(one)]
            is_sum = name == "sum" or kwargs.get("reduction") == "sum"
            if is_sum and result.dim() == 0 and not any(map(self.get_means, tensors)):
                self._sums[result] = [result.detach().clone()]
        else:
            self._sums.pop(result, None)
        if not result.requires_grad:
            is_guard = result.dim() == 0 and name in _GUARDS
            if is_guard and any(map(self._is_zero, tensors[func.__name__ == "where" :])):
                self._guarded_zeros[result] = True
        elif earlier := {id(mean): mean for one in tensors for mean in self.get_means(one)}:
            means = [*earlier.values()]
            if result.dim() == 0 and name in _DIVISIONS and len(args) > 1:
                factor = float(self._find_divisor(func, args, kwargs))
                means = [MeanTerm(mean.value, mean.divisor * factor) for mean in means]
            self._means[result] = means
        elif result.dim() == 0 and tensors:
            if (divisor := self._find_divisor(func, args, kwargs)) is not None:
                self._means[result] = [MeanTerm(result.detach().clone(), float(divisor))]

    def _is_zero(self, tensor: Tensor) -> bool:
        """Return whether a tensor is a scalar 0, or was 0 before a guard such as `clamp`."""
        return tensor in self._guarded_zeros or (tensor.dim() == 0 and not tensor)

    def _find_divisor(self, func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        """Return the divisor of a call that gives a scalar; None if the call takes no mean."""
        name = getattr(func, "__name__", "")
        reduction = kwargs.get("reduction")
        if name in _DIVISIONS and len(args) > 1:
            if not isinstance(args[1], Tensor):
                return args[1]
            return 0 if args[1] in self._guarded_zeros else args[1].detach()
        if func in (F.cross_entropy, F.nll_loss) and reduction == "mean":
            return _sum_target_weights(read_signature(func).bind(*args, **kwargs).arguments)
        if name == "nanmean":
            return (~args[0].isnan()).sum()
        if func is F.ctc_loss and reduction == "mean":
            return args[0].shape[1]
        if reduction == "batchmean":
            return len(args[0])
        is_mean = reduction == "mean" or (name == "mean" and args[0].dim())
        return args[0].numel() if is_mean else None


def _sum_target_weights(arguments: dict[str, Any]) -> Any:
    """Return the number by which `F.cross_entropy` or `F.nll_loss` divides to take its mean.

    This is the number of non-ignored targets, or the sum of their class weights. `arguments` holds
    the arguments of the call by name.

    Raises:
        HookError: Label smoothing is used, and a target's class has the weight 0.
    """
    targets = arguments["target"]
    if targets.is_floating_point():
        return targets.numel() // targets.shape[min(1, targets.dim() - 1)]
    kept = targets[targets != arguments["ignore_index"]]
    if arguments["weight"] is None:
        return len(kept)
    weights = arguments["weight"][kept]
    if arguments.get("label_smoothing") and not weights.all():
        raise HookError(
            "accumulate cannot weight micro-batches: label_smoothing gives a loss to targets whose"
            " class has the weight 0; remove accumulate, or ignore these targets"
        )
    return weights.sum()


class MicroBatchSource(NamedTuple):
    """The examples of a batch, which can be read one micro-batch at a time.

    Attributes:
        size: Number of examples.
        read: Maps a slice of the batch to the (inputs, targets) of those examples.
        weight: Maps a slice of the batch to the total weight of its targets in the loss, as a
            scalar. Without class weights, this is the number of non-ignored targets.
    """

    size: int
    read: Callable[[slice], tuple[Tensor, Tensor]]
    weight: Callable[[slice], Tensor]


def needs_micro_batches(batch_size: int, micro_batch_size: int | None) -> bool:
    """Return whether a batch is so large that it is automatically split into micro-batches."""
    return micro_batch_size is not None and batch_size > _MAX_UNSPLIT_FACTOR * micro_batch_size


def count_micro_batches(
    batch_size: int, accumulation_steps: int, micro_batch_size: int | None
) -> int:
    """Return `accumulation_steps`, or more if a huge batch needs parts of `micro_batch_size`."""
    if micro_batch_size is None or not needs_micro_batches(batch_size, micro_batch_size):
        return accumulation_steps
    return max(accumulation_steps, -(-batch_size // micro_batch_size))


def exceeds_token_read_limit(sequence_count: int, sequence_length: int) -> bool:
    """Return whether a batch has several sequences and too many tokens (2^20) to read at once."""
    return sequence_count > max(1, _TOKENS_AT_ONCE // sequence_length)


def iterate_sequence_index_blocks(
    batch: Batch, rows: slice, sequence_length: int
) -> Iterator[tuple[Tensor, Tree]]:
    """Yield (example indices, padding mask) for the slice `rows` of a batch, block by block.

    A block covers about 2^18 tokens, which bounds the memory needed to read its sequences.
    """
    indices, mask = take((batch.indices, batch.mask), rows)
    size = max(1, _TOKENS_AT_ONCE // 4 // sequence_length)
    return (take((indices, mask), slice(at, at + size)) for at in range(0, len(indices), size))


def accumulate_gradients(
    gradient_fn: Callable[[Tensor, Tensor, Batch], StepGradient],
    examples: MicroBatchSource,
    batch: Batch,
    micro_batch_count: int,
) -> StepGradient:
    """Compute a batch's gradient and loss as a weighted mean over its micro-batches.

    Each micro-batch is weighted by the total weight of its non-ignored targets.

    Args:
        gradient_fn: Computes the gradient of a micro-batch from its inputs, targets and `Batch`. It
            must not change the model's buffers.
        examples: The examples of the batch.
        batch: The batch, with its padding mask and random key.
        micro_batch_count: Number of micro-batches; capped at the number of examples.
    """
    micro_batch_count = min(micro_batch_count, examples.size)
    # With a single key, dropout would drop the same units in every micro-batch.
    keys = () if is_absent(batch.key) else KeyedStream(batch.key).draw_bits((micro_batch_count,))

    total_count = examples.weight(slice(None))
    dtypes = list[torch.dtype]()

    def compute_weighted(index: int, rows: slice) -> StepGradient:
        indices, mask = take((batch.indices, batch.mask), rows)
        grad = gradient_fn(*examples.read(rows), Batch(indices, mask, key=take(keys, index)))
        dtypes[:] = [one.dtype for one in leaves(grad)]
        grad = tree_map(widen_to_float32, grad)
        weight = examples.weight(rows).to(grad.shared.dtype) / total_count
        # A mean over no target may be NaN.
        return tree_map(lambda one: torch.where(weight > 0, weight * one, 0.0), grad)

    first, *others = enumerate(split_evenly(examples.size, micro_batch_count))
    total = compute_weighted(*first)
    for part in others:
        total = tree_map(torch.add, total, compute_weighted(*part))
    return unflatten_like(total, map(Tensor.to, leaves(total), dtypes, strict=True))


def split_evenly(count: int, parts: int) -> Iterator[slice]:
    """Yield `parts` consecutive slices of `count` items whose sizes differ by at most one."""
    return (slice(at * count // parts, (at + 1) * count // parts) for at in range(parts))
