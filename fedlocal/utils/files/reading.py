"""Read users' files in bounded memory, with a one-line error for any invalid content.

Only regular files are opened, since a pipe may never end. A file that unpacks to much more than its
own size is refused before it fills the memory. Nothing in a file is executed or unpickled.
"""

import codecs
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

import webencodings

from fedlocal.utils.machine.memory import is_out_of_memory

if TYPE_CHECKING:
    from numpy.typing import NDArray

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
    """Raised when an input file cannot be used, for example because it is malformed or too large.

    The message is one line that is ready to show to the user, so `wrap_parse_errors` does not
    wrap it again.
    """


def require_regular_file(path: Path) -> Path:
    """Check that `path` is a regular file or a symbolic link to one, and return `path` unchanged.

    Raises:
        FileNotFoundError: `path` does not exist.
        FileRefused: It is a folder, a pipe, a device or a Git LFS pointer.
    """
    if not path.is_file():
        if path.exists():
            raise FileRefused(f"{path} is no regular file but a folder, a pipe or a device")
        raise FileNotFoundError(f"there is no file {path}")
    _reject_lfs_pointer(path)
    return path


def _reject_lfs_pointer(path: Path) -> None:
    """Raise FileRefused if the file is a Git LFS pointer instead of the actual data.

    A repository that was cloned without Git LFS has such placeholders for its large files.
    """
    if _is_lfs_pointer(path):
        raise FileRefused(explain_lfs_pointer(path))


def explain_lfs_pointer(path: Path) -> str:
    """Return a message that advises `git lfs pull` if `path` is or contains a Git LFS pointer.

    A folder is searched two levels deep. The result is "" if no pointer is found. A folder may hold
    pointers to files that nobody needs, so call this only after reading the folder has failed.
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
    """Return whether a file is a Git LFS placeholder for a large file; False if unreadable."""
    with suppress(OSError):
        if 0 < path.stat().st_size < _LFS_BYTES and path.is_file():
            return path.read_bytes().startswith(_LFS_START)
    return False


def is_macos_metadata(path: Path) -> bool:
    """Return whether this is a `._NAME` file, which macOS adds to archives and to shared drives."""
    return path.name.startswith("._")


@contextmanager
def wrap_memory_errors(path: Path, advice: str = "") -> Iterator[None]:
    """Convert an out-of-memory error while loading a file to a `FileRefused` that adds `advice`."""
    try:
        yield
    except Exception as error:
        # A ValueError already carries the reader's more specific message.
        if isinstance(error, ValueError) or not is_out_of_memory(error):
            raise
        raise FileRefused(_describe_oversized_file(path, advice)) from error


def _describe_oversized_file(path: Path, advice: str = "") -> str:
    """Return the error message for a file that does not fit into memory, followed by `advice`."""
    size = path.stat().st_size / 1e9
    return f"{path} has {size:.3g} GB, more than fits into memory" + f"; {advice}" * bool(advice)


@contextmanager
def wrap_parse_errors(path: Path, format_name: str, advice: str = "") -> Iterator[None]:
    """Convert any exception raised while parsing a file to a one-line `FileRefused`.

    Libraries document few of the exceptions that damaged files cause in them. The message ends with
    `advice`, unless there is a Git LFS pointer at or in `path`. A pipe is refused at once.

    >>> with wrap_parse_errors(Path("a.json"), "JSON"):
    ...     json.loads("{")
    Traceback (most recent call last):
    fedlocal.utils.files.reading.FileRefused: cannot read a.json as JSON (Expecting property ...
    """
    if path.is_fifo():
        require_regular_file(path)
    try:
        yield
    except FileRefused:
        raise
    except Exception as error:
        _reject_lfs_pointer(path)
        advice = explain_lfs_pointer(path) or advice
        reason = " ".join(str(error).split())[:300] or type(error).__name__
        if isinstance(error, RecursionError):
            reason = "it is nested too deeply; check its brackets"
        fix = f"; {advice}" if advice else ""
        raise FileRefused(f"cannot read {path} as {format_name} ({reason}){fix}") from error


def check_unpacked_size(
    path: Path,
    unpacked_bytes: int,
    advice: str,
    always_allowed_bytes: int = SMALL_ARRAY_BYTES,
    max_ratio: int = MAX_EXPANSION_RATIO,
) -> None:
    """Raise FileRefused if a file unpacks to far more than its size, as a decompression bomb does.

    `unpacked_bytes` may reach `always_allowed_bytes`, or `max_ratio` times the size of the file.
    The message ends with `advice`, which tells the user how to load a legitimate file.
    """
    packed = path.stat().st_size
    if unpacked_bytes > max(always_allowed_bytes, max_ratio * packed):
        raise FileRefused(
            f"{path}: {packed} bytes that take {unpacked_bytes / 1e9:.2g} GB or more of memory,"
            f" over {max_ratio} times as much; {advice}"
        )


def read_modification_time(path: Path) -> int:
    """Return a file's modification time in nanoseconds, or 0 if the file does not exist."""
    return path.stat().st_mtime_ns if path.exists() else 0


def read_decompressed_bytes(path: Path) -> bytes:
    """Read a whole file, and decompress it if its content is gzipped, regardless of its suffix.

    Raises:
        FileNotFoundError: `path` does not exist.
        ValueError: The file is not a regular file, does not fit into memory, is a damaged gzip
            file, or decompresses to an implausibly large size.
    """
    from psutil import virtual_memory

    size = require_regular_file(path).stat().st_size
    # A system may grant more memory than it has, and end the process later.
    if size > SMALL_ARRAY_BYTES and size > virtual_memory().available:
        raise FileRefused(_describe_oversized_file(path))
    with wrap_memory_errors(path):
        data = path.read_bytes()
    if data[:2] != b"\x1f\x8b":
        return data
    packed = gzip.GzipFile(fileobj=io.BytesIO(data))
    unpacked = io.BytesIO()
    with wrap_parse_errors(path, "a gzip file", "download it again"):
        while chunk := packed.read(1 << 20):
            unpacked.write(chunk)
            check_unpacked_size(
                path, unpacked.tell(), "if that is right, unpack it: gunzip", SMALL_TEXT_BYTES
            )
    return unpacked.getvalue()


def read_text(path: Path) -> str:
    """Read a file with `read_decompressed_bytes`, and decode it as `decode_text` does for UTF-8."""
    return decode_text(path, read_decompressed_bytes(path), "utf-8")[0]


def decode_text(path: Path, content: bytes, encoding: str | None) -> tuple[str, str]:
    """Return the text of a file with line feeds as its line ends, and the codec that decoded it.

    Args:
        path: The file, for the message.
        content: Its bytes. A byte order mark of UTF-8 or UTF-16 takes precedence over `encoding`.
        encoding: One of Python's codecs. None is UTF-8 where the user could state another one.

    Raises:
        FileRefused: There is no such codec, or the bytes do not fit it.
    """
    try:
        codec = codecs.lookup(encoding or "utf-8")
        if codec.name.startswith("utf-32"):
            # Its mark begins with that of UTF-16.
            text = content.decode(codec.name).removeprefix("\ufeff")
        else:
            text, used = webencodings.decode(content, webencodings.Encoding("", codec), "strict")
            codec = used.codec_info
    except LookupError:
        raise FileRefused(f"there is no encoding {encoding!r}; try 'cp1252'") from None
    except UnicodeDecodeError as error:
        line = len(error.object[: error.start + 1].splitlines())
        advice = ", or state its encoding, as in dataset.encoding=cp1252" * (encoding is None)
        problem = f"{path}, line {line}: not text in {encoding or 'utf-8'}"
        raise FileRefused(f"{problem}; save the file as UTF-8{advice}") from None
    return text.replace("\r\n", "\n").replace("\r", "\n"), codec.name


def read_numeric_table(path: Path) -> list[list[float]]:
    """Read the rows of numbers in a text file, or raise FileRefused if it has other content.

    Tabs, semicolons, commas or spaces separate the numbers. With tabs or semicolons, a number may
    have a decimal comma. `#` begins a comment, and lines without numbers do not count.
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
    """Read a TOML file. The errors are those of `read_text`, and FileRefused for invalid TOML."""
    text = read_text(path)
    with wrap_parse_errors(path, "TOML"):
        return tomllib.loads(text)


def read_json(path: Path) -> Any:
    """Read a JSON file. The errors are those of `read_text`, and FileRefused for invalid JSON."""
    text = read_text(path)
    with wrap_parse_errors(path, "JSON"):
        return json.loads(text)


def read_npy(path: Path) -> NDArray[Any]:
    """Read a .npy file of real numbers; raise FileRefused for any other content."""
    import numpy as np

    advice = "write it with numpy.save"
    with (
        require_regular_file(path).open("rb") as file,
        wrap_parse_errors(path, "a .npy of numbers", advice),
    ):
        array = _require_nonempty_rows(np.lib.format.read_array(file, allow_pickle=False))
        if array.dtype.kind not in "fiub":
            raise ValueError(f"an array of {array.dtype}")
    return array


def read_npz(path: Path, *names: str) -> dict[str, NDArray[Any]]:
    """Read the named arrays of a .npz file, or all arrays if no names are given.

    Raises:
        ValueError: The file is missing or not a valid .npz file, a requested array is missing or
            pickled, or the content decompresses to an implausibly large size.
    """
    import numpy as np

    arrays = f"with the plain arrays {' and '.join(names)}" if names else "of plain arrays"
    check_npz(path)
    with (
        wrap_parse_errors(path, f"a .npz {arrays}", _SAVEZ_ADVICE),
        np.load(path, allow_pickle=False) as archive,
    ):
        # An archive may contain duplicate names.
        return {
            name: _require_nonempty_rows(archive[name])
            for name in names or dict.fromkeys(archive.files)
        }


def _require_nonempty_rows(loaded_value: Any) -> NDArray[Any]:
    """Return a value loaded from a .npy or .npz file as an array, after a check of its shape.

    Raises:
        ValueError: The array has rows that hold no bytes, as with the shape [n, 0]. A tiny file
            could otherwise claim any number of examples.
    """
    import numpy as np

    # A member that is no array comes as bytes.
    array = np.asarray(loaded_value)
    if array.ndim and len(array) > array.nbytes:
        raise ValueError(f"an array {list(array.shape)} of {array.dtype} has rows without values")
    return array


def check_npz(path: Path) -> None:
    """Raise FileRefused if a .npz file is missing, is no zip archive, or is a likely zip bomb."""
    with (
        wrap_parse_errors(path, "a .npz", _SAVEZ_ADVICE),
        zipfile.ZipFile(require_regular_file(path)) as archive,
    ):
        size = sum(member.file_size for member in archive.infolist())
    check_unpacked_size(path, size, f"if that is right, {_SAVEZ_ADVICE}, which does not compress")
