"""Convert ARFF, the format of Weka and OpenML, to CSV.

Source: https://waikato.github.io/weka-wiki/formats_and_processing/arff_stable/
"""

import csv
import io
import re
from pathlib import Path
from typing import BinaryIO

from fedlocal.utils.reading import FileRefused
from fedlocal.utils.text_encoding import detect_encoding

ATTRIBUTE_NAME = re.compile(
    r"""\s*@attribute\s+('(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|[^\s{]+)""", re.I
)


def convert_arff_to_csv(path: Path, file: BinaryIO) -> tuple[bytes, int] | None:
    """Convert an ARFF file to CSV with a header.

    Returns:
        The CSV content, and the offset to add to its line numbers to get those of the ARFF file;
        None if the file is not ARFF.
    """
    first = next(
        (line for line in _read_lines_as_latin1(file, 1 << 16) if line.strip()[:1] not in "%"), ""
    )
    if not re.match(r"\W*@relation\s", first, re.I):
        return None
    lines = _read_lines_as_latin1(file)
    start = next((k for k, line in enumerate(lines, 1) if re.match(r"\s*@data\b", line, re.I)), 0)
    names = [match[1] for match in map(ATTRIBUTE_NAME.match, lines[:start]) if match]
    rows = ["" if line.lstrip().startswith("%") else line for line in lines[start:]]
    if any(line.lstrip().startswith("{") for line in rows[:100]):
        raise FileRefused(f"{path}: sparse ARFF is not supported; save it as CSV in Weka")
    text = io.StringIO()
    quote = '"' if any(re.search(r'(^|,)\s*"', line) for line in rows) else "'"
    cells = csv.reader(rows, quotechar=quote, escapechar="\\", skipinitialspace=True)
    unquoted_names = [re.sub(r"\\(.)", r"\1", name.strip("'\"")) for name in names]
    csv.writer(text, lineterminator="\n").writerows([unquoted_names, *cells])
    return text.getvalue().encode("latin-1"), start - 1


def _read_lines_as_latin1(file: BinaryIO, max_bytes: int = -1) -> list[str]:
    """Return the lines in a file's first `max_bytes` bytes; -1 reads the whole file.

    UTF-16 and UTF-32 are first converted to UTF-8. The lines are then decoded as Latin-1, which
    preserves every byte, so that the real encoding can be detected later.
    """
    file.seek(0)
    content = file.read(max_bytes)
    bom_length, encoding = detect_encoding(content)
    content = content[bom_length:]
    if encoding != "utf-8":
        content = content.decode(encoding, "replace").encode()
    # Latin-1 preserves every byte; the CSV reader later tells UTF-8 from cp1252.
    return [line.decode("latin-1") for line in content.splitlines()]
