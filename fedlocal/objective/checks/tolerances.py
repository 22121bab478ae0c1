"""Compare results within the rounding of the coarsest dtype that their computation uses.

Parameters and results do not show that dtype: a model may use autocast, casts or quantized layers
between float32 tensors. So the operations of a call are observed, once a comparison has failed at
the precision of its results.

On CUDA, kernels such as `index_add`, `cumsum` and `NLLLoss` on masks use atomic additions, so even
equal calls differ in their last bits. `has_only_rounding_noise` tells that from state.
"""

import re
from collections.abc import Callable, Iterable
from math import inf, isfinite
from typing import Any

import torch
from torch import Tensor

from fedlocal.objective.checks.dry_run import suppress_errors_except_oom
from fedlocal.objective.precision import use_full_precision
from fedlocal.utils.torch_private import LightweightDispatchMode, is_view_operation

# Relative spacing of activations in 8 bits. Weights in fewer bits are the same in every call.
QUANTIZED_EPSILON = 2.0**-7
_QUANTIZED_OPERATIONS = re.compile("quantize|bitsandbytes|int[48]|_int_mm")
# Operations that round nothing, such as those that read parameters stored in `frozen_dtype`.
_EXACT_OPERATIONS = re.compile(r"embedding|index|index_select|gather|clone|new_\w+|\w+_like")
_CUDNN: Any = torch.backends.cudnn

# Pairs of calls that are compared. Independent errors fall into a pattern once in 2^30 checks.
_PAIRS = 16
# A difference is systematic if it exceeds this multiple of that between neighboring calls.
_MARGIN = 4

_Outcome = tuple[Tensor, ...]


class NumericPrecisionLog(LightweightDispatchMode):
    """Dispatch mode that records the lowest numeric precision that torch operations use.

    Attributes:
        epsilon: Machine epsilon of the coarsest dtype in which the operations compute.
        is_quantized: Whether any operation belongs to a quantized layer.
        shapes: The shapes of the results of all operations.
    """

    def __init__(self) -> None:
        super().__init__()
        self.epsilon = 0.0
        self.is_quantized = False
        self.shapes = list[torch.Size]()

    def __torch_dispatch__(
        self, operation: Any, types: Any, args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        """Call the operation, and log its results."""
        result = operation(*args, **(kwargs or {}))
        name = operation.__name__.partition(".")[0]
        reads_numbers = any(one.is_floating_point() for one in list_tensors(args))
        rounds = reads_numbers and not (
            is_view_operation(operation) or _EXACT_OPERATIONS.fullmatch(name)
        )
        for tensor in list_tensors(result):
            if not tensor.is_nested:
                self.shapes.append(tensor.shape)
            if rounds:
                self._log_rounding(operation, name, tensor)
        return result

    def _log_rounding(self, operation: Any, name: str, result: Tensor) -> None:
        """Update `epsilon` and `is_quantized` with the precision of one operation's result."""
        is_on_grid = result.dtype == torch.int8 or (name in ("round", "round_") and result.dim())
        if is_on_grid or is_quantized_operation(operation):
            self.is_quantized = True
            self.epsilon = max(self.epsilon, QUANTIZED_EPSILON)
        if result.is_floating_point():
            # A model may allow TF32 by itself, which has the digits of float16.
            uses_cudnn = name == "convolution" and result.dtype == torch.float32 and result.is_cuda
            is_tf32 = uses_cudnn and _CUDNN.conv.fp32_precision == "tf32"
            dtype = torch.float16 if is_tf32 else result.dtype
            self.epsilon = max(self.epsilon, torch.finfo(dtype).eps)


def is_quantized_operation(operation: Any) -> bool:
    """Return whether a torch operation's name marks it as a quantized kernel, such as int8.

    The dtypes of such a kernel's results do not show the low precision in which it computes.
    """
    return bool(_QUANTIZED_OPERATIONS.search(str(operation)))


def list_tensors(value: Any) -> list[Tensor]:
    """Return a flat list of the tensors in `value`, a tensor or nested lists and tuples."""
    if isinstance(value, list | tuple):
        return [tensor for item in value for tensor in list_tensors(item)]
    return [value] if isinstance(value, Tensor) else []


@use_full_precision()
def record_numeric_precision(call: Callable[[], object]) -> NumericPrecisionLog:
    """Run `call`, and return a log of the lowest numeric precision that its torch operations use.

    Errors other than out-of-memory errors are suppressed; the log then covers the operations that
    ran before the error.
    """
    observed = NumericPrecisionLog()
    with suppress_errors_except_oom(), observed:
        call()
    return observed


def are_close(a: Tensor, b: Tensor, epsilon: float = 0.0) -> bool:
    """Return whether two tensors have the same shape and dtype, and are equal up to rounding.

    The tolerance is sqrt(eps) * max(abs(b)), where eps is the larger of `epsilon` and the dtype's
    machine epsilon. Integers must be equal. If `b` has a non-finite entry, any values are accepted.
    """
    if a.shape != b.shape or a.dtype != b.dtype:
        return False
    scale = float(b.abs().max()) if b.numel() else 0.0
    if not isfinite(scale):
        return True
    is_integer = not (b.is_floating_point() or b.is_complex())
    allowed = 0.0 if is_integer else max(torch.finfo(b.dtype).eps, epsilon) ** 0.5 * scale
    return bool(((a - b).abs() <= allowed).all())


def queue_closeness_test(a: Tensor, b: Tensor) -> Tensor:
    """Return `are_close(a, b)` as a flag [] on the device, for which the host need not wait."""
    if a.shape != b.shape or a.dtype != b.dtype or not (b.is_floating_point() and b.numel()):
        return b.new_full((), are_close(a, b), dtype=torch.bool)
    scale = b.abs().max()
    return ((a - b).abs() <= torch.finfo(b.dtype).eps ** 0.5 * scale).all() | ~scale.isfinite()


def are_within_rounding(
    actual: Iterable[Tensor], expected: Iterable[Tensor], recompute: Callable[[], object]
) -> bool:
    """Return whether each tensor of `actual` equals its `expected` counterpart up to rounding.

    `recompute` repeats the computation that produced the tensors. It runs only after a mismatch, to
    relax the tolerance to the lowest precision used internally, as under autocast.
    """
    mismatches = [pair for pair in zip(actual, expected, strict=True) if not are_close(*pair)]
    epsilon = record_numeric_precision(recompute).epsilon if mismatches else 0.0
    return all(are_close(*pair, epsilon) for pair in mismatches)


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
    from_start = _compute_relative_errors(first_outcome, last[0])
    largest = torch.stack([noise, drift, *gaps, from_start]).max()
    all_dtypes = [*dtypes, *(one.dtype for one in first_outcome)]
    epsilon = max(torch.finfo(one).eps for one in all_dtypes if one.is_floating_point)
    is_small = (
        largest <= epsilon**0.5
        or largest <= record_numeric_precision(run_same_batch).epsilon ** 0.5
    )
    return bool(is_small and (drift.maximum(all_gaps.amin(0)) <= _MARGIN * noise).all())


def _compute_relative_errors(a: _Outcome, b: _Outcome) -> Tensor:
    """Return the relative error of each pair of tensors in `a` and `b`."""
    return torch.tensor([*map(_compute_relative_error, a, b, strict=False)])


def _compute_relative_error(a: Tensor, b: Tensor) -> float:
    """Return max(abs(a - b)) relative to the largest entry of `a`; inf for unequal shapes."""
    if a.shape != b.shape:
        return inf
    is_equal = (a == b) | (a.isnan() & b.isnan())
    apart = torch.where(is_equal, 0, a - b).abs().nan_to_num(inf, inf).max()
    # The terms of a scalar loss may cancel, so its denominator is at least 1.
    least = 1e-30 if a.dim() else 1.0
    return float(apart) / max(float(a.abs().nan_to_num(0, 0).max()), least)
