"""Read the records and texts of JSON files, and warn when such a file is read as plain text."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from fedlocal.data.tables.columns import format_name_list
from fedlocal.data.tables.files.packing import WIDE_CHARACTERS, WIDE_CHARACTERS_ADVICE
from fedlocal.utils.files.reading import FileRefused, read_text
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

_TEXT_KEYS = ("text", "content")
_JSON_START_PATTERN = re.compile(rb'(\xef\xbb\xbf)?[\s\[]*\{\s*"[^"\n]*"\s*:')
_BINARY_SIGNATURES = (b"PAR1\x15", b"ARROW1", b"\xff\xff\xff\xff", b"PK\3\4", b"\x93NUMPY")
_TABLE_SUFFIXES = (".csv", ".tsv", ".csv.gz", ".tsv.gz")
_SAMPLE_LENGTH = 1024

JSON_SUFFIXES = tuple(f".{name}{gz}" for name in ("jsonl", "ndjson", "json") for gz in ("", ".gz"))
# Between examples; files that were joined have a byte order mark there.
_RECORD_SEPARATOR_PATTERN = re.compile(r"[\s,\ufeff]*")
_DEFAULT_DECODER = json.JSONDecoder()


def read_json_corpus(path: Path) -> str | None:
    """Join the text field of a JSON or JSON Lines file's records, separated by blank lines.

    The field is "text" or "content", or the records' only key. The choice is logged.

    Returns:
        The corpus. None if the file has no JSON suffix or no text field.

    Raises:
        ValueError: A record is damaged.
    """
    if not path.name.lower().endswith(JSON_SUFFIXES):
        return None
    records = [record for _, record in read_records(path)]
    objects = [record for record in records if isinstance(record, dict)]
    keys = [*dict.fromkeys(key for record in objects for key in record)]
    for key in keys if len(keys) == 1 else _TEXT_KEYS:
        if texts := [record[key] for record in objects if isinstance(record.get(key), str)]:
            others = [one for one in keys if one != key]
            lacking = len(records) - len(texts)
            log.warning(
                "%s: reading the key %s of %s JSON records%s%s",
                path,
                key,
                f"{len(texts):,}",
                f"; keys that are not read: {format_name_list(others)}" * bool(others),
                f"; records without this text are left out: {lacking:,}" * bool(lacking),
            )
            # JSON can hold half of a surrogate pair, which no encoding takes.
            return "\n\n".join(texts).encode(errors="replace").decode()
    return None


def warn_if_not_plain_text(path: Path, content: str | bytes) -> None:
    """Warn if a file that is read as plain text is JSON, a table or a binary format.

    Raises:
        ValueError: Every second character is zero.
    """
    start = (
        content[:_SAMPLE_LENGTH].encode() if isinstance(content, str) else content[:_SAMPLE_LENGTH]
    )
    if _JSON_START_PATTERN.match(start) or path.name.lower().endswith(JSON_SUFFIXES):
        log.warning(
            "%s is JSON but is read as plain text, with its braces, keys and escapes;"
            ' dataset=tokens reads the key "text" of a .jsonl file, and dataset=instructions reads'
            " chats",
            path,
        )
    elif isinstance(content, str) and re.match(WIDE_CHARACTERS, start):
        raise ValueError(f"{path}: {WIDE_CHARACTERS_ADVICE}")
    elif start.startswith(_BINARY_SIGNATURES) or path.name.lower().endswith(_TABLE_SUFFIXES):
        log.warning(
            "%s is a table or a binary file but is read as plain text, with all of its columns and"
            " separators; to train on texts alone, write them to a .txt file",
            path,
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
