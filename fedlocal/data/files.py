"""Check that a dataset's file can be read, and read the records of a JSON file."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from fedlocal.utils.files.reading import FileRefused, read_text

# First bytes of files, by the program that unpacks them.
_COMPRESSION_SIGNATURES = {
    "bunzip2": rb"BZh[1-9]1AY&SY",
    "unxz": rb"\xfd7zXZ\x00",
    "unzstd": rb"\(\xb5/\xfd",
}

JSON_SUFFIXES = tuple(f".{name}{gz}" for name in ("jsonl", "ndjson", "json") for gz in ("", ".gz"))
# Between examples; files that were joined have a byte order mark there.
_RECORD_SEPARATOR_PATTERN = re.compile(r"[\s,\ufeff]*")
_DEFAULT_DECODER = json.JSONDecoder()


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


def read_records(
    path: Path, decoder: json.JSONDecoder = _DEFAULT_DECODER
) -> Iterator[tuple[str, Any]]:
    """Yield ("FILE, line N", value) for each record of a JSON Lines file or a JSON array.

    Raises:
        ValueError: The file is not readable text, or has invalid JSON, whose line is reported.
    """
    text = read_text(path).rstrip()
    if text.lstrip().startswith("[") and text.endswith("]"):
        text = text.replace("[", " ", 1)[:-1]
    line = 1
    start = 0
    end = 0
    while (gap := _RECORD_SEPARATOR_PATTERN.match(text, end)) and gap.end() < len(text):
        line = line + text.count("\n", start, gap.end())
        start = gap.end()
        try:
            record, end = decoder.raw_decode(text, start)
        except (json.JSONDecodeError, RecursionError) as error:
            raise FileRefused(
                f"{path}, line {line}: the example that begins here is not valid JSON ({error});"
                " write each with json.dumps"
            ) from None
        yield f"{path}, line {line}", record
