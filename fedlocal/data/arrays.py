"""Convert arrays of numbers to tensors without loss, and check that they fit into memory.

The argument `display_name` names the values in error messages and warnings.
"""

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedlocal.utils.machine.memory import is_out_of_memory, read_available_memory_with_swap
from fedlocal.utils.run_warnings import get_logger
from fedlocal.utils.torch_private import TensorWithoutMemory

log = get_logger(__name__)

_MASKED_MESSAGE = "is a masked array, and its mask would be ignored"
_NOT_FINITE_MESSAGE = "values that are NaN or inf"
_HALF_DTYPES = (torch.float16, torch.bfloat16)
_FLOAT_DTYPES = (torch.float32, torch.float64)
_INTEGER_DTYPES = (torch.bool, torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64)

_REMEDY = "read them batch by batch with dataset.stream=true, or in Python with stream=True"
# Bytes up to which the free memory is not looked up.
_MIN_CHECKED_BYTES = 1 << 26


def as_inputs(values: Any, display_name: str, allows_nan: bool = False) -> Tensor:
    """Validate inputs [n, ...], and convert them to float32, float64 or, for tokens, int64.

    Raises:
        ValueError: Bytes or bools, whose meaning is not known; NaN or inf, unless `allows_nan`;
            non-numeric values.
    """
    x = as_tensor(values, display_name)
    if x.dtype == torch.uint8:
        raise ValueError(
            f"{display_name} is uint8; for images pass x / 255, or Clients(..., pixels=Pixels(mean,"
            " std)), and x.long() for token indices"
        )
    if x.dtype == torch.bool:
        float_advice = "x.float()" if isinstance(values, Tensor) else "x.astype('float32')"
        token_advice = "x.long()" if isinstance(values, Tensor) else "x.astype('int64')"
        raise ValueError(
            f"{display_name} is bool; pass {float_advice}, or {token_advice} for token indices"
        )
    x = x if x.is_floating_point() else x.long()
    if not allows_nan:
        check_finite(x, display_name)
    return x


def as_targets(values: Any, display_name: str) -> Tensor:
    """Validate targets [n, ...], and convert them to float32, float64 or int64 (also for bools).

    Raises:
        ValueError: NaN or inf; non-numeric values.
    """
    y = as_tensor(values, display_name)
    check_finite(y, display_name)
    return y if y.is_floating_point() else y.long()


def as_tensor(values: Any, display_name: str) -> Tensor:
    """Return values [n, ...] as a tensor of numbers, without loss; float16 becomes float32.

    Raises:
        ValueError: Not an array of real numbers, or one without a first dimension.
    """
    tensor = (
        values.detach() if isinstance(values, Tensor) else array_to_tensor(values, display_name)
    )
    if tensor.layout != torch.strided:
        raise ValueError(f"{display_name} is sparse; pass it dense: .to_dense()")
    if tensor.dtype not in (*_HALF_DTYPES, *_FLOAT_DTYPES, *_INTEGER_DTYPES):
        raise ValueError(f"{display_name} is {format_dtype(tensor.dtype)}; real numbers are needed")
    if tensor.dim() == 0:
        raise ValueError(
            f"{display_name} is a single number; its first dimension must count examples"
        )
    return tensor.float() if tensor.dtype in _HALF_DTYPES else tensor


def to_float_model_inputs(values: NDArray[Any], display_name: str) -> Tensor:
    """Convert model inputs that were read from a file to a floating-point tensor.

    uint8 values are taken as pixels and divided by 255. Other integers and float16 become float32,
    and wider floats keep their precision.

    Raises:
        ValueError: An integer that float32 cannot represent exactly; non-numeric values.
    """
    x = as_tensor(values, display_name)
    if x.dtype == torch.uint8:
        if x.dim() < 3:
            log.warning(
                "%s is uint8, so it is treated as pixels and divided by 255; save other numbers as"
                " float32",
                display_name,
            )
        return x.float() / 255
    if not x.is_floating_point() and not torch.equal(x.float().double(), x.double()):
        raise ValueError(
            f"{display_name} has integers of up to {int(x.abs().max())}, which float32 cannot"
            " represent exactly; scale them, or save them as float64"
        )
    return x if x.is_floating_point() else x.float()


def is_channels_last(shape: tuple[int, ...]) -> bool:
    """Return whether a shape looks like that of images [n, H, W, C]."""
    return len(shape) == 4 and shape[3] in (1, 3, 4) and min(shape[1:3]) > 4


def to_channels_first(x: NDArray[Any], display_name: str) -> NDArray[Any]:
    """Convert channels-last images [n, H, W, C] to [n, C, H, W]; return other inputs as is.

    The layout is guessed from the shape, so a conversion logs a warning that names `display_name`.
    """
    if not is_channels_last(x.shape):
        return x
    log.warning("%s is %s, so it is treated as channels-last images", display_name, list(x.shape))
    return np.ascontiguousarray(x.transpose(0, 3, 1, 2))


def check_finite(values: Tensor, display_name: str) -> None:
    """Raise ValueError for NaN or inf; the message names the first such row."""
    if isinstance(values, TensorWithoutMemory):
        # Streamed examples are checked whenever they are read.
        return
    # A finite sum is quick to compute and has finite terms only; a large sum may overflow.
    if not values.is_floating_point() or bool(values.sum().isfinite()):
        return
    bad = ~torch.isfinite(values)
    if bad.any():
        row = int(bad.flatten(1).any(1).nonzero()[0]) if bad.dim() > 1 else int(bad.nonzero()[0])
        message = (
            f"{display_name} has {int(bad.sum())} {_NOT_FINITE_MESSAGE}, the first in row {row}"
        )
        if re.search(r"\by(_\w+)?$", display_name):
            message += "; mark a missing target by a number, for the loss and scoring.ignore_index"
        raise ValueError(message)


def is_missing_value_error(error: ValueError, allows_nan: bool = False) -> bool:
    """Return whether an error from this module's array checks is about missing values.

    Errors about masked arrays always count. Errors about NaN or inf count unless `allows_nan`.
    """
    return _MASKED_MESSAGE in str(error) or (_NOT_FINITE_MESSAGE in str(error) and not allows_nan)


def match_device_and_float_dtype(values: Tensor, like: Tensor, display_name: str) -> Tensor:
    """Move `values` to the device of `like`, and cast to its dtype if both are floating-point.

    Raises:
        ValueError: A number that is too large for the dtype.
    """
    # Class indices and tokens keep their integer type.
    both_floating = values.is_floating_point() and like.is_floating_point()
    moved = values.to(like.device, like.dtype if both_floating else values.dtype)
    is_cast = moved.dtype != values.dtype and not isinstance(moved, TensorWithoutMemory)
    if is_cast and not torch.isfinite(moved).all():
        raise ValueError(
            f"{display_name} has numbers too large for {format_dtype(like.dtype)}, up to"
            f" {float(values.abs().max()):g}; scale them, or run with dtype=float64"
        )
    return moved


def array_to_tensor(values: Any, display_name: str) -> Tensor:
    """Convert a number, an array or a nested list to a tensor; float16 stays float16.

    Raises:
        ValueError: Python objects, text, complex numbers, masks, lists of different lengths.
    """
    if type(values) is int and values.bit_length() < 64:
        # A stream converts the label of every example that it reads.
        return torch.tensor(values, device="cpu")
    rows = values if isinstance(values, list | tuple) else (values,)
    if any(isinstance(each, np.ma.MaskedArray) for each in rows):
        raise ValueError(
            f"{display_name} {_MASKED_MESSAGE}; pass .filled(value), or leave the masked examples"
            " out"
        )
    if type(values).__module__.startswith("scipy.sparse"):
        raise ValueError(f"{display_name} is sparse; pass it dense: .toarray()")
    if isinstance(values, Mapping):
        raise ValueError(
            f"{display_name} is a dict ({', '.join(map(str, values))}), and must be one tensor;"
            " pass one of its entries, or pad and stack them into one tensor that your own loss"
            " unpacks"
        )
    try:
        array = np.asarray(values)
    except (RuntimeError, TypeError, ValueError) as error:
        raise ValueError(f"{display_name} is not an array of one shape ({error})") from error
    if isinstance(values, float):
        return torch.tensor(values)
    if array.dtype.kind not in "fiub" or array.dtype.char == "g":
        raise ValueError(f"{display_name} is an array of {_explain_non_numeric(array)}")
    if array.dtype.kind == "u" and array.dtype != np.uint8:
        if array.size and array.max() > np.iinfo(np.int64).max:
            raise ValueError(f"{display_name} has {array.max()}, which is too large for int64")
        array = array.astype(np.int64)
    array = np.ascontiguousarray(array, dtype=array.dtype.newbyteorder("=")).reshape(array.shape)
    return torch.from_numpy(array if array.flags.writeable else array.copy())


def _explain_non_numeric(array: NDArray[Any]) -> str:
    """Describe the type of a non-numeric array, and how to convert it to numbers."""
    kind = array.dtype.kind
    name = array.dtype.name
    if kind in "SU" or (kind == "O" and all(isinstance(each, str) for each in array.flat)):
        return "text; for names pass their indices: numpy.unique(names, return_inverse=True)[1]"
    if array.dtype.names is not None:
        columns = "numpy.lib.recfunctions.structured_to_unstructured(array)"
        return f"records ({', '.join(array.dtype.names)}); convert the fields to columns: {columns}"
    if kind == "c":
        return f"{name}; real numbers are needed: numpy.stack((array.real, array.imag), -1)"
    if kind == "f":
        return f"{name}; pass array.astype(numpy.float64)"
    if kind in "Mm":
        return f"{name}; pass numbers: (times - times.min()) / numpy.timedelta64(1, 'D') are days"
    if kind == "O":
        places = (i for i, each in np.ndenumerate(array) if not isinstance(each, int | float))
        if place := next(places, None):
            where = "row {}, column {}".format(*place) if len(place) == 2 else f"row {place[0]}"
            return f"{name} with {array[place]!r} in {where}; real numbers are needed"
        return f"{name}; pass array.astype(numpy.float64)"
    return f"{name}; real numbers of one shape are needed"


def format_dtype(dtype: torch.dtype) -> str:
    """Return a dtype's name without the "torch." prefix, such as "float32"."""
    return str(dtype).removeprefix("torch.")


class DataTooLarge(ValueError):
    """The examples of a run do not fit into memory."""


def check_data_fits_in_memory(dataset_name: str, num_examples: int, bytes_per_example: int) -> None:
    """Raise DataTooLarge unless the examples fit into free memory, including swap."""
    if (needed := num_examples * bytes_per_example) <= _MIN_CHECKED_BYTES:
        return
    if needed > (available := read_available_memory_with_swap()):
        raise DataTooLarge(
            f"{dataset_name}: loading {num_examples:,} examples takes {needed / 1e9:.3g} GB of"
            f" memory, and {available / 1e9:.3g} GB are available; {_REMEDY}"
        )


@contextmanager
def suggest_streaming_on_oom(nbytes: int) -> Iterator[None]:
    """Re-raise an out-of-memory error from the block with advice to stream the data from disk.

    `nbytes` is the dataset's size, which the advice quotes.
    """
    try:
        yield
    except (MemoryError, RuntimeError) as error:
        if is_out_of_memory(error):
            error.add_note(
                f"the examples take {nbytes / 1e9:.3g} GB; if they come from a folder of images or"
                f" a Dataset, {_REMEDY}"
            )
        raise
