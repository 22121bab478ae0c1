"""Locate and download dataset files, and read MNIST's IDX format."""

import math
import os
import re
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedlocal.utils.files.reading import FileRefused, read_decompressed_bytes, wrap_parse_errors

# First bytes of files, by the program that unpacks them.
_COMPRESSION_SIGNATURES = {
    "bunzip2": rb"BZh[1-9]1AY&SY",
    "unxz": rb"\xfd7zXZ\x00",
    "unzstd": rb"\(\xb5/\xfd",
}


def require_file(path: str | Path, dataset_name: str, expected_content: str) -> Path:
    """Check that a dataset file exists, and return its path with `~` expanded.

    Args:
        path: As the user gave it.
        dataset_name: The dataset's name, for the message.
        expected_content: What the file should hold, for the message.

    Raises:
        FileNotFoundError: No file is there.
        FileRefused: The file is compressed with bzip2, xz or zstd, which the loaders cannot read.
    """
    path = Path(path).expanduser()
    if not path.is_file():
        raise FileNotFoundError(
            f"dataset {dataset_name}: no file {path}; {expected_content} should be there"
        )
    reject_unsupported_compression(path)
    return path


def reject_unsupported_compression(path: Path) -> None:
    """Raise FileRefused if a regular file's first bytes show bzip2, xz or zstd compression."""
    with path.open("rb") as file:
        start = file.read(10)
    for program, magic in _COMPRESSION_SIGNATURES.items():
        if re.match(magic, start):
            raise FileRefused(
                f"{path} is compressed, but not with gzip; unpack it: {program} {path}"
            )


def read_idx(path: Path) -> NDArray[np.uint8]:
    """Read one file of unsigned bytes in MNIST's idx format, gzipped or not.

    The format: two zero bytes, a type byte (8 = unsigned byte), the number of dimensions, then each
    dimension as a big-endian 32-bit integer, then the values, last dimension fastest.
    Source: LeCun, Cortes, Burges. The MNIST database. http://yann.lecun.com/exdb/mnist/

    Raises:
        ValueError: Another type than unsigned bytes, or a length that disagrees with the header.
    """
    data = read_decompressed_bytes(path)
    if len(data) < 4 or data[:3] != b"\x00\x00\x08":
        raise ValueError(f"{path}: not an idx file of unsigned bytes (begins {data[:4].hex()})")
    offset = 4 + 4 * data[3]
    shape = tuple(int(size) for size in np.frombuffer(data[4:offset], dtype=">u4"))
    values = np.frombuffer(data[offset:], dtype=np.uint8)
    if len(shape) != data[3] or len(values) != math.prod(shape):
        raise ValueError(
            f"{path}: the header promises {list(shape)} values but {len(values)} follow; "
            "is the file cut off?"
        )
    with wrap_parse_errors(path, "an idx file of images or labels"):
        return values.reshape(shape)


def lock_downloads(root: Path, may_download: bool) -> AbstractContextManager[object]:
    """Keep other processes from downloading into a folder while this one checks and reads it."""
    from filelock import FileLock

    if not may_download or (root.exists() and not os.access(root, os.W_OK)):
        return nullcontext()
    return FileLock(root / ".download.lock")


def download_with_torchvision(class_name: str, root: Path, name: str, **options: str | bool) -> Any:
    """Let `torchvision.datasets.<class_name>` fetch, check and unpack its files into `root`.

    Args:
        class_name: Name of torchvision's class.
        root: Its `root`.
        name: The dataset's name, for the message.
        options: Further arguments of the class, such as `split`.

    Returns:
        torchvision's dataset, read from `root`.

    Raises:
        OSError: The download failed, the checksum was wrong, or `root` cannot be written.
    """
    from torchvision import datasets

    try:
        return getattr(datasets, class_name)(str(root), download=True, **options)
    except (OSError, RuntimeError) as error:
        # torchvision spreads one failure over several lines, one per mirror.
        reason = " ".join(str(error).split())
        raise OSError(f"dataset {name}: download into {root} failed: {reason}") from error
