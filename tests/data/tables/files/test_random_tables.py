"""Random tables, written as people and programs write them, are read as what they were."""

import csv
import gzip
import io
from itertools import product
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from tests.support.data.frames import read_frame

pytestmark = pytest.mark.extended

TOWNS = ["Bern", "Genève", "Zürich", "São Paulo", "Malmö, west", 'the "old" town']
# Separator and decimal sign.
SIGNS = [(",", "."), (";", ","), (";", "."), ("\t", "."), ("\t", ","), ("|", ".")]
ENCODINGS = ["utf-8", "utf-8-sig", "utf-16", "cp1252"]


def random_table(rng: np.random.Generator) -> pd.DataFrame:
    """Return 60 rows: numbers, fractions with missing ones, whole numbers, truth, text, a date."""
    n = 60
    dose = rng.normal(5, 20, n).round(2)
    dose[rng.random(n) < 0.1] = np.nan
    columns = {
        "age": rng.integers(18, 95, n),
        "dose (mg)": dose,
        "people": rng.integers(1000, 3_000_000, n),
        "smokes": rng.random(n) < 0.5,
        "town": rng.choice(TOWNS, n),
        "visit": pd.date_range("2024-01-20", periods=n).strftime("%d.%m.%Y"),
        "outcome": rng.integers(0, 2, n),
    }
    return pd.DataFrame({name: columns[name] for name in rng.permutation(list(columns))})


def write(
    path: Path,
    frame: pd.DataFrame,
    rng: np.random.Generator,
    signs: tuple[str, str] = (",", "."),
    encoding: str = "utf-8",
    header: bool = True,
) -> None:
    """Write a table with these habits and some at random."""
    separator, decimal = signs
    quoting = [csv.QUOTE_MINIMAL, csv.QUOTE_NONNUMERIC, csv.QUOTE_ALL][rng.integers(3)]
    missing = str(rng.choice(["", "?", "NA", "k.A."]))
    text = frame.to_csv(
        sep=separator, decimal=decimal, index=False, header=header, na_rep=missing, quoting=quoting
    )
    lines = text.splitlines()
    if rng.random() < 0.3 and separator != "\t":
        rows = csv.reader(io.StringIO(text), delimiter=separator)
        quoted = [['"' + cell.replace('"', '""') + '"' for cell in row] for row in rows]
        lines = [f"{separator} ".join(row) for row in quoted]
    if rng.random() < 0.3:
        lines = [line + separator for line in lines]
    if header and rng.random() < 0.3:
        lines = ["Patients of 2024", "", *lines]
    if rng.random() < 0.3:
        lines += ["", separator * (frame.shape[1] - 1)]
    ends = rng.choice(["\n", "\r\n", "\r"])
    content = (ends.join(lines) + ends * int(rng.integers(2))).encode(encoding)
    path.write_bytes(gzip.compress(content, mtime=0) if rng.random() < 0.2 else content)


@pytest.mark.parametrize(
    "signs",
    [
        pytest.param(one, marks=pytest.mark.slow if one in [(";", "."), ("\t", ",")] else ())
        for one in SIGNS
    ],
)
def test_habits(tmp_path, signs):
    for seed, (encoding, header) in enumerate(product(ENCODINGS, [True, True, False])):
        rng = np.random.default_rng([seed, SIGNS.index(signs)])
        frame = random_table(rng)
        path = tmp_path / f"{seed}.CSV"
        write(path, frame, rng, signs, encoding, header)
        # Without a header nothing may say it but the argument.
        stated = "cp1252" if encoding == "cp1252" else None
        read = read_frame(path, header=None if header else False, encoding=stated)
        if not header:
            frame.columns = [f"column {place}" for place in range(1, frame.shape[1] + 1)]
        pd.testing.assert_frame_equal(read, frame, obj=f"seed {seed}, {read.attrs['read_as']}")


def test_a_table_that_is_cut_off_is_refused_or_misses_one_row(tmp_path):
    rng = np.random.default_rng(0)
    frame = random_table(rng).drop(columns="town").astype({"visit": "str"})
    content = frame.to_csv(index=False).encode()
    path = tmp_path / "t.csv"
    for end in rng.integers(len(content) // 2, len(content), 60):
        path.write_bytes(content[:end])
        whole = content[:end].count(b"\n") - 1
        try:
            read = read_frame(path)
        except ValueError as refused:
            assert f"line {whole + 2}: " in str(refused)
        else:
            # The last cell may be missing.
            pd.testing.assert_frame_equal(read.iloc[:whole], frame.iloc[:whole], check_dtype=False)
