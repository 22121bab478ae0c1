"""Mixed precision of local steps, and the full precision that losses and comparisons use."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from typing import Any, Literal, get_args

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from fedlocal.utils.checks import HookError
from fedlocal.utils.user_code import read_signature

# Dtypes of parameters that a run can have.
DTYPES = (torch.float32, torch.float64, torch.float16)

Precision = Literal["full", "tf32", "bf16"]

# The owners of torch's settings `fp32_precision`. An unset setting inherits the value of its
# backend, or else the global value, and would stop inheriting if that value were written back. The
# owners are therefore listed, and changed, from the most general to the most specific.
_TORCH_BACKENDS: Any = torch.backends
_BACKENDS = _TORCH_BACKENDS, _TORCH_BACKENDS.cudnn
_MATMUL_BACKENDS = _TORCH_BACKENDS.cuda.matmul, _TORCH_BACKENDS.mkldnn.matmul
_LAYER_BACKENDS = (
    _TORCH_BACKENDS.cudnn.conv,
    _TORCH_BACKENDS.cudnn.rnn,
    _TORCH_BACKENDS.mkldnn.conv,
    _TORCH_BACKENDS.mkldnn.rnn,
)
# Arguments with which `cudnn.flags` changes nothing; they differ between versions of torch.
_UNCHANGED_FLAGS = dict.fromkeys(read_signature(_TORCH_BACKENDS.cudnn.flags).parameters)

MIXED_RESULTS_MESSAGE = (
    "forward returns the loss in some calls and (output, target) in others; return the same kind of"
    " result in train and eval mode. With the loss, a fedlocal.ModelMetric can give other scores"
)


def check_precision(precision: str, dtype: torch.dtype) -> None:
    """Raise ValueError for an unknown precision, or one that the run's dtype cannot use."""
    if precision not in get_args(Precision):
        raise ValueError(f"precision must be full, tf32 or bf16, got {precision!r}")
    if precision != "full" and dtype != torch.float32:
        raise ValueError(
            f"precision={precision} applies to float32 only, but dtype is {dtype}; use"
            " dtype=float32 or precision=full"
        )


def use_product_precision(precision: Precision) -> AbstractContextManager[None]:
    """Return a context manager that sets the precision of float32 matrix products.

    "tf32" lets torch round the factors to 10 mantissa bits, which GPUs do and most CPUs do not. Any
    other value changes nothing. The setting is process-wide and is not recorded in a trace, so the
    context must enclose the execution of the local steps.
    """
    return _use_matmul_precision("high") if precision == "tf32" else nullcontext()


@contextmanager
def use_full_precision() -> Iterator[None]:
    """Force full float32 precision, so that equivalent computations differ by rounding only.

    A GPU uses TF32 (factors rounded to 10 bits) in float32 convolutions by default, and in other
    products if the user allows it, but not in every algorithm.
    """
    with ExitStack() as undo:
        undo.enter_context(_disable_legacy_tf32())
        undo.enter_context(
            _use_fp32_precision("ieee", *_BACKENDS, *_MATMUL_BACKENDS, *_LAYER_BACKENDS)
        )
        if torch.get_float32_matmul_precision() != "highest":
            undo.enter_context(_use_matmul_precision("highest"))
        yield


@contextmanager
def _disable_legacy_tf32() -> Iterator[None]:
    """Turn off torch's legacy flag `cudnn.allow_tf32` inside the context.

    The flag must agree with the newer setting `fp32_precision`. Otherwise torch refuses to read it,
    and a model that uses `cudnn.flags` fails.
    """
    with ExitStack() as undo:
        # The program's own settings may disagree already.
        with suppress(RuntimeError):
            if _TORCH_BACKENDS.cudnn.allow_tf32:
                # Unlike an assignment, this also restores which settings inherit their values.
                undo.enter_context(
                    _TORCH_BACKENDS.cudnn.flags(**_UNCHANGED_FLAGS | {"allow_tf32": False})
                )
                # It reads the flag again at its end, when the layers may inherit TF32.
                for owner in (_TORCH_BACKENDS.cudnn.conv, _TORCH_BACKENDS.cudnn.rnn):
                    undo.callback(setattr, owner, "fp32_precision", "ieee")
        yield


@contextmanager
def _use_fp32_precision(value: str, *backends: Any) -> Iterator[None]:
    """Set `fp32_precision` of these torch backends to `value`, such as "ieee", in the context."""
    with ExitStack() as undo:
        for backend in backends:
            if backend.fp32_precision != value:
                undo.callback(setattr, backend, "fp32_precision", backend.fp32_precision)
                backend.fp32_precision = value
        yield


@contextmanager
def _use_matmul_precision(precision: str) -> Iterator[None]:
    """Set torch's float32 matmul precision to `precision`, such as "high", inside the context.

    Torch keeps this setting both in a legacy flag and in each backend's `fp32_precision`. Both are
    restored on exit, even if they contradicted each other, in which case torch refuses to read the
    flag.
    """
    with ExitStack() as undo:
        with _use_fp32_precision("none", *_BACKENDS):
            for owner in _MATMUL_BACKENDS:
                undo.callback(setattr, owner, "fp32_precision", owner.fp32_precision)
                # This contradicts no value of the legacy flag.
                owner.fp32_precision = "ieee"
        undo.callback(torch.set_float32_matmul_precision, torch.get_float32_matmul_precision())
        torch.set_float32_matmul_precision(precision)
        yield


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
        if (widened := widen_to_float32(output)) is output:
            return function(output, *others)
        arguments = [*map(widen_to_float32, others)]
        with _WideningMode():
            return function(widened, *arguments)
    except Exception as error:
        if others and is_precomputed_loss(output, others[0]):
            raise HookError(MIXED_RESULTS_MESSAGE) from error
        raise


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
        keywords = {key: widen_to_float32(one) for key, one in kwargs.items()}
        return func(*map(widen_to_float32, args), **keywords)
