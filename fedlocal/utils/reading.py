"""Read users' files in bounded memory, with a one-line error for any invalid content.

Only regular files are opened, since a pipe may never end. A file that unpacks to much more than its
own size is refused before it fills the memory. Nothing in a file is executed or unpickled.
"""

import gzip
import io
import json
import tomllib
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedlocal.utils.memory import is_out_of_memory
from fedlocal.utils.run_warnings import get_logger
from fedlocal.utils.text_encoding import find_encoding

if TYPE_CHECKING:
    from numpy.typing import NDArray

log = get_logger(__name__)

# Values may take this many times the bytes of their file. Published datasets take up to 30 times;
# a decompression bomb takes 1000 times.
MAX_EXPANSION_RATIO = 100
# Limits of small files, in bytes: of text, and of an array.
SMALL_TEXT_BYTES = 1 << 26
SMALL_ARRAY_BYTES = 1 << 30

_SAVEZ_ADVICE = "write it with numpy.savez"
# A Git LFS pointer file begins with this line, and has fewer bytes than this.
_LFS_START = b"version https://git-lfs.github.com/spec/"
_LFS_BYTES = 1024
# Number of a folder's entries that are searched for such a pointer.
_LFS_ENTRIES = 2000


class FileRefused(ValueError):
    """A one-line error about a file, which `explain_parse_errors` passes on unchanged."""


def require_regular_file(path: Path) -> Path:
    """Return the path of an existing regular file, or of a link to one.

    Raises:
        FileNotFoundError: Nothing is there.
        FileRefused: It is a folder, a pipe, a device or a Git LFS pointer.
    """
    if not path.is_file():
        if path.exists():
            raise FileRefused(f"{path} is no regular file but a folder, a pipe or a device")
        raise FileNotFoundError(f"there is no file {path}")
    check_lfs_pointer(path)
    return path


def check_lfs_pointer(path: Path) -> None:
    """Raise FileRefused for the placeholder that a clone without Git LFS has for a large file."""
    if _is_lfs_pointer(path):
        raise FileRefused(explain_lfs_pointer(path))


def explain_lfs_pointer(path: Path) -> str:
    """Return the advice for a Git LFS pointer at `path` or in that folder; "" if there is none.

    A folder may hold pointers to files that nobody needs, so ask only after a failure to read it.
    """
    with suppress(OSError, RuntimeError, ValueError):
        path = path.expanduser()
        for file in islice(chain([path], path.glob("*"), path.glob("*/*")), _LFS_ENTRIES):
            if _is_lfs_pointer(file):
                return (
                    f"{file} is a Git LFS pointer, not the file itself; install Git LFS and run"
                    " `git lfs pull` in its repository, or download the file directly"
                )
    return ""


def _is_lfs_pointer(path: Path) -> bool:
    with suppress(OSError):
        if 0 < path.stat().st_size < _LFS_BYTES and path.is_file():
            return path.read_bytes().startswith(_LFS_START)
    return False


def is_macos_metadata(path: Path) -> bool:
    """Return whether this is a `._NAME` file, which macOS adds to archives and to shared drives."""
    return path.name.startswith("._")


@contextmanager
def explain_memory_errors(path: Path, advice: str = "") -> Iterator[None]:
    """Convert an out-of-memory error while loading a file to a one-line `FileRefused`.

    Args:
        path: The file.
        advice: What needs less memory, for the message.

    Raises:
        FileRefused: The memory did not suffice.
    """
    try:
        yield
    except Exception as error:
        # A ValueError already carries the reader's more specific message.
        if isinstance(error, ValueError) or not is_out_of_memory(error):
            raise
        raise FileRefused(_describe_oversized_file(path, advice)) from error


def _describe_oversized_file(path: Path, advice: str = "") -> str:
    size = path.stat().st_size / 1e9
    return f"{path} has {size:.3g} GB, more than fits into memory" + f"; {advice}" * bool(advice)


@contextmanager
def explain_parse_errors(path: Path, content: str, advice: str = "") -> Iterator[None]:
    """Convert any exception raised while parsing a file to a one-line `FileRefused`.

    Libraries document few of the exceptions that damaged files cause in them.

    Args:
        path: The file.
        content: The expected format, for the message.
        advice: The likely fix, for the message. A Git LFS pointer at or in `path` replaces it.

    Raises:
        FileRefused: Any exception was raised.

    >>> with explain_parse_errors(Path("a.json"), "JSON"):
    ...     json.loads("{")
    Traceback (most recent call last):
    fedlocal.utils.reading.FileRefused: cannot read a.json as JSON (Expecting property name ...
    """
    try:
        yield
    except FileRefused:
        raise
    except Exception as error:
        check_lfs_pointer(path)
        advice = explain_lfs_pointer(path) or advice
        reason = " ".join(str(error).split())[:300] or type(error).__name__
        if isinstance(error, RecursionError):
            reason = "it is nested too deeply; check its brackets"
        fix = f"; {advice}" if advice else ""
        raise FileRefused(f"cannot read {path} as {content} ({reason}){fix}") from error


def check_unpacked_size(
    path: Path,
    size: int,
    advice: str,
    min_limit: int = SMALL_ARRAY_BYTES,
    times: int = MAX_EXPANSION_RATIO,
) -> None:
    """Reject a file whose content takes far more memory than its size on disk.

    Args:
        path: The file.
        size: Bytes that its content takes.
        advice: What to do if the size is right.
        min_limit: Bytes that a file of any size may take.
        times: Largest ratio of memory to file size for larger files.

    Raises:
        FileRefused: `size` is above both `min_limit` and `times` times the file's size.
    """
    packed = path.stat().st_size
    if size > max(min_limit, times * packed):
        raise FileRefused(
            f"{path}: {packed} bytes that take {size / 1e9:.2g} GB or more of memory, over"
            f" {times} times as much; {advice}"
        )


def read_modification_time(path: Path) -> int:
    """Return when a file was written, in nanoseconds; 0 if there is none."""
    return path.stat().st_mtime_ns if path.exists() else 0


def read_bytes(path: Path) -> bytes:
    """Read a whole file, unpacked in memory if it is gzipped, whatever its name ends in.

    Raises:
        FileNotFoundError: Nothing at `path`.
        ValueError: No regular file, one larger than the memory, a damaged gzip file, or one that
            unpacks to far too much.
    """
    from psutil import virtual_memory

    size = require_regular_file(path).stat().st_size
    # A system may grant more memory than it has, and end the process later.
    if size > SMALL_ARRAY_BYTES and size > virtual_memory().available:
        raise FileRefused(_describe_oversized_file(path))
    with explain_memory_errors(path):
        data = path.read_bytes()
    if data[:2] != b"\x1f\x8b":
        return data
    packed = gzip.GzipFile(fileobj=io.BytesIO(data))
    unpacked = io.BytesIO()
    with explain_parse_errors(path, "a gzip file", "download it again"):
        while chunk := packed.read(1 << 20):
            unpacked.write(chunk)
            check_unpacked_size(
                path, unpacked.tell(), "if that is right, unpack it: gunzip", SMALL_TEXT_BYTES
            )
    return unpacked.getvalue()


def read_text(path: Path, zeros_are_text: bool = False) -> str:
    """Read a whole text file, gzipped or not; every line ends with one newline character.

    Args:
        path: A file in UTF-8, in UTF-16, which is the "Unicode text" of spreadsheets, or in UTF-32.
        zeros_are_text: True for running text, which may hold any character; see `find_encoding`.

    Raises:
        FileNotFoundError: Nothing at `path`.
        ValueError: As `read_bytes`, or in another encoding.
    """
    content = read_bytes(path)
    mark, encoding = find_encoding(content, zeros_are_text=zeros_are_text)
    try:
        text = str(memoryview(content)[mark:], encoding)
    except UnicodeDecodeError as error:
        raise ValueError(
            f"{path}: not UTF-8 text ({error.reason} at byte {mark + error.start}); save it as"
            " UTF-8"
        ) from None
    if zeros_are_text and (likely := find_encoding(content).name) != encoding:
        log.warning(
            "%s: its zero bytes are read as characters; if it is text in %s, save it as UTF-8",
            path,
            likely,
        )
    return text.replace("\r\n", "\n").replace("\r", "\n")


def read_numbers(path: Path) -> list[list[float]]:
    """Read the rows of numbers in a text file, as programs and spreadsheets write them.

    Tabs, semicolons, commas or spaces separate the numbers. With tabs or semicolons, a number may
    have a decimal comma. `#` begins a comment, and lines without numbers do not count.

    Raises:
        FileNotFoundError: Nothing at `path`.
        ValueError: As `read_text`; other content, named by its line; lines of different lengths.
    """
    rows: list[list[float]] = []
    for number, line in enumerate(read_text(path).split("\n"), start=1):
        content = line.partition("#")[0].replace('"', "").strip()
        if not content:
            continue
        separator = next((each for each in "\t;," if each in content), None)
        if separator in ("\t", ";"):
            content = content.replace(",", ".")
        # Some programs end a line with a separator.
        cells = content.removesuffix(separator or " ").split(separator)
        try:
            rows.append([float(cell) for cell in cells])
        except ValueError as error:
            raise FileRefused(
                f"{path}, line {number}: {str(error)[:100]}; give numbers alone, without names of"
                " rows and columns"
            ) from None
        if len(rows[-1]) != len(rows[0]):
            raise FileRefused(
                f"{path}, line {number}: {len(rows[-1])} numbers, and {len(rows[0])} in the first"
                " line"
            )
    return rows


def read_toml(path: Path) -> dict[str, Any]:
    """Read a TOML file.

    Raises:
        FileNotFoundError: Nothing at `path`.
        ValueError: As `read_text`, or no TOML.
    """
    text = read_text(path)
    with explain_parse_errors(path, "TOML"):
        return tomllib.loads(text)


def read_json(path: Path) -> Any:
    """Read a JSON file.

    Raises:
        FileNotFoundError: Nothing at `path`.
        ValueError: As `read_text`, or no JSON.
    """
    text = read_text(path)
    with explain_parse_errors(path, "JSON"):
        return json.loads(text)


def read_npy(path: Path) -> "NDArray[Any]":
    """Read the array of numbers in a .npy file.

    Raises:
        FileNotFoundError: Nothing at `path`.
        ValueError: No such file, or an array of anything but real numbers.
    """
    import numpy as np

    advice = "write it with numpy.save"
    with (
        require_regular_file(path).open("rb") as file,
        explain_parse_errors(path, "a .npy of numbers", advice),
    ):
        array = _validate_array(np.lib.format.read_array(file, allow_pickle=False))
        if array.dtype.kind not in "fiub":
            raise ValueError(f"an array of {array.dtype}")
    return array


def read_npz(path: Path, *names: str) -> "dict[str, NDArray[Any]]":
    """Read the named arrays of a .npz file, or all arrays if no names are given.

    Raises:
        FileNotFoundError: Nothing at `path`.
        ValueError: No such file of plain arrays, one of them is missing, or they unpack to far too
            much.
    """
    import numpy as np

    arrays = f"with the plain arrays {' and '.join(names)}" if names else "of plain arrays"
    check_npz(path)
    with (
        explain_parse_errors(path, f"a .npz {arrays}", _SAVEZ_ADVICE),
        np.load(path, allow_pickle=False) as archive,
    ):
        # An archive may contain duplicate names.
        return {
            name: _validate_array(archive[name]) for name in names or dict.fromkeys(archive.files)
        }


def _validate_array(member: Any) -> "NDArray[Any]":
    """Return a loaded value as an array; raise ValueError if it has rows but no data."""
    import numpy as np

    # A member that is no array comes as bytes.
    array = np.asarray(member)
    if array.ndim and len(array) > array.nbytes:
        raise ValueError(f"an array {list(array.shape)} of {array.dtype} has rows without values")
    return array


def check_npz(path: Path) -> None:
    """Refuse a file that is not a .npz file, or that unpacks to far more than its size.

    Raises:
        FileNotFoundError: Nothing at `path`.
        ValueError: The file is refused.
    """
    with (
        explain_parse_errors(path, "a .npz", _SAVEZ_ADVICE),
        zipfile.ZipFile(require_regular_file(path)) as archive,
    ):
        size = sum(member.file_size for member in archive.infolist())
    check_unpacked_size(path, size, f"if that is right, {_SAVEZ_ADVICE}, which does not compress")
