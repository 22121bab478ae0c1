"""Absurdly long lines are read, or refused in a short line."""

import pytest

from fedlocal.data import csv, libsvm
from fedlocal.data.tables.files.cells import clean_text
from fedlocal.data.tables.files.layout import MAX_COLUMNS
from fedlocal.utils.files.reading import read_numeric_table


@pytest.mark.extended
@pytest.mark.parametrize("separator", ", ")
def test_a_table_beyond_the_limit_of_columns_is_refused(tmp_path, separator):
    (tmp_path / "a.csv").write_text(f"1{separator}" * MAX_COLUMNS + "1")
    with pytest.raises(ValueError, match="line 1: more than 10,000,000 columns"):
        csv(tmp_path / "a.csv")


def test_a_cell_may_have_a_million_spaces():
    spaces = " " * 1_000_000
    assert clean_text(f"a{spaces}b \xa0 c") == f"a{spaces}b c"


@pytest.mark.parametrize("read", [libsvm, read_numeric_table])
def test_a_refusal_quotes_the_start_of_a_long_line(tmp_path, read):
    (tmp_path / "a.txt").write_text("x" * 100_000)
    with pytest.raises(ValueError, match="line 1") as refused:
        read(tmp_path / "a.txt")
    assert len(str(refused.value)) < 500
