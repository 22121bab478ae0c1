"""Find a dataset's files, recognize their splits by name, and read JSON records."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from fedlocal.utils.files.reading import FileRefused, read_text

# First bytes of files, by the program that unpacks them.
_COMPRESSION_SIGNATURES = {
    "bunzip2": rb"BZh[1-9]1AY&SY",
    "unxz": rb"\xfd7zXZ\x00",
    "unzstd": rb"\(\xb5/\xfd",
}

# In lower case, and in the order of preference.
SPLIT_NAMES = {
    "train": ("train", "training"),
    "test": ("test", "testing", "eval", "evaluation"),
    "validation": ("validation", "val", "valid", "dev"),
}
SPLIT_BY_NAME = {name: split for split, names in SPLIT_NAMES.items() for name in names}
# Words end at separators, at digits and before a capital, as in north_test, test1 and northTest.
_WORD = re.compile(r"\d+|[A-Z]+(?![^\W\d_A-Z])|[A-Z]?[^\W\d_A-Z]+")
_SEPARATORS = "-_. "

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


class SplitName(NamedTuple):
    """A name that is cut at the word for its split, such as "valid" in ptb.valid.00.

    Attributes:
        split: "train", "validation" or "test"; "" if no word names one.
        word: That word, in lower case.
        before: The text before it, or else the whole name.
        after: The text after it.
    """

    split: str
    word: str
    before: str
    after: str

    @property
    def owner(self) -> str:
        """The rest of the name, which the files of one client or corpus share."""
        return "_".join(filter(None, (self.before, self.after)))


def parse_split_name(name: str) -> SplitName:
    """Find the word that names a split: the last one, else the first, else one between them.

    >>> names = "st_anna_val", "TestNorth", "test1", "train_val_gardena", "contest"
    >>> [f"{one.split} {one.owner}" for one in map(parse_split_name, names)]
    ['validation st_anna', 'test North', 'test 1', 'train val_gardena', ' contest']
    """
    words = [word for word in _WORD.finditer(name) if not word[0].isdecimal()]
    for word in (*words[-1:], *words[:1], *reversed(words)):
        if split := SPLIT_BY_NAME.get(word[0].lower()):
            before, after = name[: word.start()], name[word.end() :]
            return SplitName(
                split, word[0].lower(), before.strip(_SEPARATORS), after.strip(_SEPARATORS)
            )
    return SplitName("", "", name, "")


def list_named_splits(name: str) -> tuple[str, ...]:
    """Return all splits that the words of a name or a path mention."""
    named = {SPLIT_BY_NAME.get(word.lower()) for word in _WORD.findall(name)}
    return tuple(split for split in SPLIT_NAMES if split in named)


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
