"""Distinguish the rounding of nondeterministic GPU kernels from state in a model or a loss.

On CUDA, kernels such as `index_add`, `cumsum` and `NLLLoss` on masks use atomic additions, so equal
calls differ in their last bits. Such differences are small and independent of each other. State has
a large effect, or a small one that accumulates or that depends on the previous call.
"""

from collections.abc import Callable, Iterable
from math import inf

import torch
from torch import Tensor

from fedlocal.objective.checks.tolerances import record_numeric_precision

# Pairs of calls that are compared. Independent errors fall into a pattern once in 2^30 checks.
_PAIRS = 16
# A difference is systematic if it exceeds this multiple of that between neighboring calls.
_MARGIN = 4

_Outcome = tuple[Tensor, ...]


def has_only_rounding_noise(
    first_outcome: _Outcome,
    run_same_batch: Callable[[], _Outcome],
    run_other_batch: Callable[[], object],
    dtypes: Iterable[torch.dtype],
) -> bool:
    """Return whether repeated calls differ only by the rounding of nondeterministic GPU kernels.

    Rounding errors are small and independent. Differences that are large, accumulate, or depend on
    the previous call instead indicate hidden state in the model or the loss.

    Args:
        first_outcome: The outcome of the first call.
        run_same_batch: Computes tensors from a fixed batch.
        run_other_batch: Makes the same call on another batch.
        dtypes: Dtypes of the model's parameters. The coarsest of these and of the dtypes in which
            the call computes sets the tolerance.
    """

    def call_pair() -> tuple[_Outcome, _Outcome]:
        run_other_batch()
        return run_same_batch(), run_same_batch()

    first = last = call_pair()
    noise = torch.zeros(len(first[0]))
    gaps = [_compute_relative_errors(*first)]
    for _ in range(_PAIRS - 1):
        before = last
        last = call_pair()
        for distances in map(_compute_relative_errors, before, last, strict=False):
            noise = noise.maximum(distances)
        gaps.append(_compute_relative_errors(*last))
    drift = _compute_relative_errors(first[0], last[0])
    all_gaps = torch.stack(gaps)
    largest = torch.stack(
        [noise, drift, *gaps, _compute_relative_errors(first_outcome, last[0])]
    ).max()
    tolerance = _find_tolerance([*dtypes, *(one.dtype for one in first_outcome)])
    is_small = (
        largest <= tolerance or largest <= record_numeric_precision(run_same_batch).epsilon ** 0.5
    )
    return bool(is_small and (drift.maximum(all_gaps.amin(0)) <= _MARGIN * noise).all())


def _find_tolerance(dtypes: Iterable[torch.dtype]) -> float:
    """Return the relative tolerance: the square root of the coarsest dtype's epsilon."""
    return max(torch.finfo(one).eps for one in dtypes if one.is_floating_point) ** 0.5


def _compute_relative_errors(a: _Outcome, b: _Outcome) -> Tensor:
    """Return max(abs(x - y)) / max(abs(x)) for each pair of tensors x in `a` and y in `b`.

    For scalar tensors the denominator is at least 1.
    """
    return torch.tensor([*map(_compute_relative_error, a, b, strict=False)])


def _compute_relative_error(a: Tensor, b: Tensor) -> float:
    """Return max(abs(a - b)) relative to the largest entry of `a`; inf for unequal shapes."""
    if a.shape != b.shape:
        return inf
    is_equal = (a == b) | (a.isnan() & b.isnan())
    apart = torch.where(is_equal, 0, a - b).abs().nan_to_num(inf, inf).max()
    # The terms of a loss may cancel.
    least = 1e-30 if a.dim() else 1.0
    return float(apart) / max(float(a.abs().nan_to_num(0, 0).max()), least)
