"""Read NumPy files whose arrays hold numbers or strings."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedlocal.utils.reading import FileRefused, read_npz, require_regular_file, wrap_parse_errors


def read_npy_array(path: Path) -> NDArray[Any]:
    """Read a .npy file without unpickling anything, and decode byte strings as UTF-8.

    Raises:
        ValueError: The file is not a valid .npy file, or holds Python objects.
    """
    with (
        _translate_pickle_errors(path),
        require_regular_file(path).open("rb") as file,
        wrap_parse_errors(path, "a .npy of numbers or names", "write it with numpy.save"),
    ):
        array = np.lib.format.read_array(file, allow_pickle=False)
        if array.ndim and len(array) > array.nbytes:
            raise ValueError(f"an array {list(array.shape)} has rows without values")
        return _decode_byte_strings(array)


def read_npz_arrays(path: Path, *names: str) -> dict[str, NDArray[Any]]:
    """Read the named arrays of a .npz file; all arrays if no names are given.

    Byte strings are decoded as UTF-8.

    Raises:
        ValueError: The file is invalid, holds Python objects, lacks a named array, or would unpack
            to an excessive size.
    """
    with _translate_pickle_errors(path):
        arrays = read_npz(path, *names)
    with wrap_parse_errors(path, "a .npz of numbers or names"):
        return {name: _decode_byte_strings(array) for name, array in arrays.items()}


def _decode_byte_strings(array: NDArray[Any]) -> NDArray[Any]:
    """Decode an array of byte strings, as HDF5 and Python 2 write them; keep other arrays."""
    return np.char.decode(array, "utf-8") if array.dtype.kind == "S" and array.ndim else array


@contextmanager
def _translate_pickle_errors(path: Path) -> Iterator[None]:
    """Replace NumPy's `allow_pickle` error with advice on saving arrays without Python objects."""
    try:
        yield
    except FileRefused as error:
        if "allow_pickle" not in str(error.__cause__):
            raise
        raise FileRefused(
            f"{path} has Python objects, whose reading could run code; pandas gives them for text"
            " and mixed columns: save names as numpy.asarray(y, dtype=str), and numbers as"
            " numpy.asarray(x, dtype=float)"
        ) from error
