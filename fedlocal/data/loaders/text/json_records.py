"""Read the records of a JSON Lines file or of a JSON array."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from fedlocal.utils.reading import FileRefused, read_text

JSON_SUFFIXES = tuple(f".{name}{gz}" for name in ("jsonl", "ndjson", "json") for gz in ("", ".gz"))
# Between examples; files that were joined have a byte order mark there.
_RECORD_SEPARATOR_PATTERN = re.compile(r"[\s,\ufeff]*")
_DEFAULT_DECODER = json.JSONDecoder()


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
