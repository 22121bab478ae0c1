"""Compute losses in at least float32, whatever the dtype of a model's output."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from fedlocal.utils.errors import HookError

MIXED_RESULTS_MESSAGE = (
    "forward returns the loss in some calls and (output, target) in others; return the same kind of"
    " result in train and eval mode. With the loss, a fedlocal.ModelMetric can give other scores"
)


def is_precomputed_loss(output: Any, targets: Any) -> bool:
    """Return whether a pair (output, targets) holds a loss that the user's `forward` computed.

    By convention, such a pair has the scalar loss as `output` and an empty tensor as `targets`.
    """
    return getattr(output, "shape", None) == () and getattr(targets, "shape", None) == (0,)


def widen_to_float32(value: Any) -> Any:
    """Convert a floating-point tensor of fewer than 32 bits to float32; keep any other value.

    >>> widen_to_float32(torch.ones(1).bfloat16()).dtype
    torch.float32
    >>> widen_to_float32(torch.ones(1).double()).dtype
    torch.float64
    """
    is_narrow = isinstance(value, Tensor) and value.is_floating_point() and value.itemsize < 4
    return value.float() if is_narrow else value


def call_in_at_least_float32(function: Callable[..., Any], output: Tensor, *others: Any) -> Any:
    """Call a loss or metric as `function(output, *others)` in at least float32 precision.

    If the model's `output` has fewer than 32 bits, all such arguments are upcast first.

    Raises:
        HookError: The call fails, and `output` is already a loss that the user's `forward`
            computed.
    """
    try:
        return _call_with_upcast_arguments(function, output, *others)
    except Exception as error:
        if others and is_precomputed_loss(output, others[0]):
            raise HookError(MIXED_RESULTS_MESSAGE) from error
        raise


def _call_with_upcast_arguments(function: Callable[..., Any], output: Tensor, *others: Any) -> Any:
    """Call a function; if `output` has fewer than 32 bits, upcast the arguments to float32."""
    if (widened := widen_to_float32(output)) is output:
        return function(output, *others)
    arguments = [*map(widen_to_float32, others)]
    with _WideningMode():
        return function(widened, *arguments)


class _WideningMode(TorchFunctionMode):
    """Torch function mode that upcasts the 16-bit arguments of calls that also have float32 ones.

    It lets a loss with 16-bit class weights take a float32 output. In-place operations and casts
    are left alone.
    """

    def __torch_function__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        name = getattr(func, "__name__", "")
        dtypes = (one.dtype for one in (*args, *kwargs.values()) if isinstance(one, Tensor))
        is_in_place = name == "__setitem__" or (name.endswith("_") and not name.endswith("__"))
        is_cast = name in ("to", "type_as")
        if is_in_place or "out" in kwargs or is_cast or torch.float32 not in dtypes:
            return func(*args, **kwargs)
        return func(
            *map(widen_to_float32, args),
            **{key: widen_to_float32(one) for key, one in kwargs.items()},
        )
