"""Convert ARFF, the format of Weka and OpenML, to CSV.

Source: https://waikato.github.io/weka-wiki/formats_and_processing/arff_stable/
"""

import csv
import io
import re
from pathlib import Path

from fedlocal.utils.reading import FileRefused

ATTRIBUTE_NAME = re.compile(
    r"""\s*@attribute\s+('(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|[^\s{]+)""", re.I
)


def convert_arff_to_csv(path: Path, content: str) -> tuple[str, int] | None:
    """Convert an ARFF file to CSV with a header.

    Returns:
        The CSV content, and the offset to add to its line numbers to get those of the ARFF file;
        None if the file is not ARFF.
    """
    head = content[: 1 << 16].split("\n")
    first = next((line for line in head if line.strip()[:1] not in "%"), "")
    if not re.match(r"\W*@relation\s", first, re.I):
        return None
    lines = content.split("\n")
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
    return text.getvalue(), start - 1
