"""Mixed precision of local steps, and the full precision that comparisons use."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from typing import Any, Literal, get_args

import torch

from fedlocal.utils.signatures import read_signature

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
