"""Memory-map .bin and .npy token files, and check the dtype that is assumed for a raw .bin."""

from collections import defaultdict
from collections.abc import Sequence
from errno import ENOMEM
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from fedlocal.data.tables.columns import format_name_list
from fedlocal.data.windows.token_stream import TokenStream, open_mapped_stream
from fedlocal.utils.reading import FileRefused, require_regular_file, wrap_parse_errors
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

TOKEN_FILE_SUFFIXES = (".bin", ".npy")
_DTYPES = ("uint8", "uint16", "uint32", "uint64", "int8", "int16", "int32", "int64")
# First four bytes of the files of llm.c, and the dtype of their tokens.
_LLMC_DTYPE_BY_MAGIC = {
    (20240520).to_bytes(4, "little"): "uint16",
    (20240801).to_bytes(4, "little"): "uint32",
}
_LLMC_HEADER_BYTES = 1024
_NPY_MAGIC = b"\x93NUMPY"
# Bytes at the start of a file against which an assumed dtype is checked.
_SAMPLE_BYTES = 1 << 16
# Low and high bytes whose histograms have a smaller total variation distance look like one stream
# of bytes. Uniformly random tokens of GPT-2's vocabulary have 0.23, and real texts have more.
_SAME_DISTRIBUTION_THRESHOLD = 0.2


def check_token_dtype(token_dtype: str | None) -> None:
    """Raise ValueError unless `token_dtype` is None or an integer dtype such as "uint16"."""
    if token_dtype is not None and token_dtype not in _DTYPES:
        raise ValueError(
            f"dataset.token_dtype must be one of {', '.join(_DTYPES)}, got {token_dtype!r}"
        )


def memmap_tokens(path: Path, max_tokens: int | None, token_dtype: str | None) -> TokenStream:
    """Memory-map the first `max_tokens` tokens of a .bin or .npy file; None maps all tokens.

    A file header takes precedence over `token_dtype`, for which None assumes uint16.

    Raises:
        ValueError: The file does not hold tokens of its dtype.
    """
    first_bytes = _read_first_bytes(path)
    if _is_npy(path, first_bytes):
        return open_mapped_stream(path, max_tokens, "npy", partial(_memmap_npy, path))
    header_dtype = _detect_llmc_dtype(first_bytes)
    dtype_name = header_dtype or token_dtype or "uint16"
    offset = _LLMC_HEADER_BYTES if header_dtype else 0
    dtype = np.dtype(dtype_name).newbyteorder("<")
    advice = "set dataset.token_dtype to the dtype that the tokens were written with, such as uint8"
    with wrap_parse_errors(
        path, f"tokens of {dtype_name}", "download it again" if header_dtype else advice
    ):
        if header_dtype:
            _warn_of_token_count_mismatch(
                path, dtype, header_token_count=int.from_bytes(first_bytes[8:12], "little")
            )
        map_file = partial(_memmap_raw_tokens, path, dtype, offset, max_tokens)
        stream = open_mapped_stream(path, max_tokens, f"{dtype_name} from byte {offset}", map_file)
    if not (header_dtype or token_dtype):
        _reject_32_or_64_bit_tokens(path, first_bytes)
    return stream


def warn_of_assumed_dtype(paths: Sequence[Path], token_dtype: str | None) -> None:
    """Warn if the dtype of .bin token files is only assumed, or if a stated dtype has no effect.

    If `token_dtype` is None, one warning says that files without a header are read as uint16, and
    another names those that do not look like uint16. Otherwise the only warning is for the case
    that every file has a header, which takes precedence.
    """
    headerless = list[str]()
    files_by_reason = defaultdict[str, list[str]](list)
    for path in paths:
        if path.suffix != ".bin":
            continue
        first_bytes = _read_first_bytes(path)
        if not (_is_npy(path, first_bytes) or _detect_llmc_dtype(first_bytes)):
            headerless.append(path.name)
            files_by_reason[_explain_not_uint16(first_bytes)].append(str(path))
    if token_dtype is not None:
        if not headerless:
            log.warning("dataset.token_dtype has no effect: no file is a .bin without a header")
    elif headerless:
        log.warning(
            "%s: assuming uint16 tokens, of 2 bytes each; dataset.token_dtype states the dtype",
            format_name_list(headerless),
        )
        for reason, files in files_by_reason.items():
            if reason:
                log.warning("%s: probably not uint16 tokens: %s", format_name_list(files), reason)


def _read_first_bytes(path: Path) -> bytes:
    """Read the first 64 KiB of a token file, from which its format and dtype are detected."""
    with require_regular_file(path).open("rb") as file:
        return file.read(_SAMPLE_BYTES)


def _is_npy(path: Path, first_bytes: bytes) -> bool:
    """Return whether a file is in .npy format, by its suffix or its magic bytes."""
    return path.suffix == ".npy" or first_bytes.startswith(_NPY_MAGIC)


def _detect_llmc_dtype(first_bytes: bytes) -> str | None:
    """Return the token dtype that an llm.c file header declares; None without such a header."""
    return (
        _LLMC_DTYPE_BY_MAGIC.get(first_bytes[:4])
        if len(first_bytes) >= _LLMC_HEADER_BYTES
        else None
    )


def _reject_32_or_64_bit_tokens(path: Path, first_bytes: bytes) -> None:
    """Raise FileRefused if a file that is read as uint16 seems to have 32-bit or 64-bit tokens."""
    values = np.frombuffer(first_bytes, "<u2", min(len(first_bytes) // 2, 4096))
    # The upper halves of wider numbers are small, as vocabularies have less than 2^18 tokens.
    if len(values) >= 64 and values[1::2].max() < 4 and values[::2].max() >= 16:
        raise FileRefused(
            f"{path}: every second uint16 value is near 0, as if its tokens had 32 or 64 bits; set"
            " dataset.token_dtype to their dtype, such as uint32 or int64"
        )


def _explain_not_uint16(first_bytes: bytes) -> str:
    """Return why the start of a file does not look like uint16 tokens; "" if it does."""
    if first_bytes.startswith((b"PK\3\4", b"\x1f\x8b\x08")):
        return "this is an archive, as from torch.save or gzip; write the tokens with numpy.save"
    values = np.frombuffer(first_bytes, "<u2", len(first_bytes) // 2)
    if len(values) < 64 or not values.any():
        return ""
    if int(values[1::2].max()) * 1000 < int(values[::2].max()):
        return (
            "every second value is near 0; for wider tokens set dataset.token_dtype=uint32 or int64"
        )
    low, high = (np.bincount(part, minlength=256) for part in (values & 255, values >> 8))
    if low[0] == len(values):
        return "all are multiples of 256, as in a big-endian file; write them with numpy.save"
    if np.abs(low - high).sum() / (2 * len(values)) < _SAME_DISTRIBUTION_THRESHOLD:
        return (
            "the low and the high bytes have the same distribution; if each byte is a token, set"
            " dataset.token_dtype=uint8"
        )
    return ""


def _memmap_npy(path: Path) -> np.memmap[Any, Any]:
    """Memory-map a .npy of token ids; raise FileRefused unless it is a 1-D integer array."""
    with wrap_parse_errors(path, "a .npy of tokens", "write it with numpy.save"):
        stream = np.lib.format.open_memmap(path, mode="r")
    if stream.ndim != 1 or stream.dtype.kind not in "iu":
        raise FileRefused(
            f"{path} has {stream.dtype} {list(stream.shape)}; tokens are one row of integers [n]"
        )
    return stream


def _warn_of_token_count_mismatch(
    path: Path, dtype: np.dtype[Any], header_token_count: int
) -> None:
    """Warn if a token file in llm.c format has more or fewer tokens than its header states.

    `header_token_count` is the count in the header; 0 skips the check.
    """
    count = (path.stat().st_size - _LLMC_HEADER_BYTES) // dtype.itemsize
    if header_token_count and count != header_token_count:
        log.warning(
            "%s has %s tokens, and its header announces %s; it may be incomplete, or several files"
            " joined, whose headers are read as tokens",
            path,
            f"{count:,}",
            f"{header_token_count:,}",
        )


def _memmap_raw_tokens(
    path: Path, dtype: np.dtype[Any], offset: int, max_tokens: int | None
) -> np.memmap[Any, Any]:
    """Memory-map the token ids that start at byte `offset` of a binary file.

    Only the first `max_tokens` tokens are mapped, since all mapped bytes count against an address
    space limit (`ulimit -v`). None maps all tokens.
    """
    count, rest = divmod(path.stat().st_size - offset, dtype.itemsize)
    if rest:
        raise ValueError(f"its size is no multiple of {dtype.itemsize} bytes")
    try:
        return np.memmap(path, dtype, "r", offset, (min(count, max_tokens or count),))
    except OSError as error:
        if error.errno != ENOMEM:
            raise
        raise FileRefused(
            f"{path}: mapping {min(count, max_tokens or count):,} tokens needs more address space"
            " than this process has; raise `ulimit -v`, or read only the start of the file with"
            " dataset.max_tokens"
        ) from error
