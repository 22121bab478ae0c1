"""A guess about a table's cells and columns is right, or the table is refused with a setting."""

import numpy as np
import pandas as pd
import pytest

from fedlocal.data import read_table

RNG = np.random.default_rng(0)
BASE = pd.DataFrame({"dose": RNG.normal(size=60).round(2), "outcome": ["ill", "well"] * 30})
AMOUNTS = [*RNG.permutation(90)[:60] + 5]


@pytest.fixture
def read(tmp_path):
    def read(options=None, **columns):
        pd.DataFrame(columns | {**BASE}).to_csv(tmp_path / "a.csv", index=False)
        return read_table(tmp_path / "a.csv", **options or {})

    return read


@pytest.mark.parametrize("word", ["none", "None", "nil", "nd"])
@pytest.mark.parametrize("count", [1, 40])
@pytest.mark.parametrize("unit", ["", " mg"])
def test_a_word_that_may_mean_zero_is_not_imputed(read, word, count, unit):
    cells = [f"{amount}{unit}" for amount in AMOUNTS[count:]] + [word] * count
    with pytest.raises(ValueError, match=rf"smoked has numbers, .*dataset.missing=\[{word}\]"):
        read(smoked=cells)
    column, _ = read({"missing": [word]}, smoked=cells).preparation.columns
    assert (column.fill, column.missing) == (np.median(AMOUNTS[count:]), count)


@pytest.mark.parametrize("mark", ["", "?", "NA", "n/a", "-", "unknown", "missing"])
def test_a_mark_of_a_missing_value_needs_no_setting(read, mark):
    column, _ = read(smoked=[*AMOUNTS[1:], mark]).preparation.columns
    assert (column.fill, column.missing) == (np.median(AMOUNTS[1:]), 1)


def test_a_few_numbers_and_words_are_categories(read):
    names = read(doors=["2", "4", "None"] * 20).feature_names
    assert names == ["doors=2", "doors=4", "doors=None", "dose"]


def test_codes_are_not_taken_for_numbers(read):
    tickets = [f"PC {amount}" if amount % 3 == 0 else amount for amount in AMOUNTS]
    assert read(ticket=tickets).feature_names == ["dose"]


@pytest.mark.parametrize(
    ("name", "values"), [("platelet_number", AMOUNTS), ("code", range(100, 160))]
)
def test_a_doubtful_identifier_needs_a_setting(read, name, values):
    with pytest.raises(ValueError, match=rf"keep=\[{name}\]' makes it an input, and .*drop="):
        read(**{name: values})
    assert read({"keep": [name]}, **{name: values}).feature_names == [name, "dose"]
    assert read({"drop": [name]}, **{name: values}).feature_names == ["dose"]


def test_years_are_an_input_and_a_row_number_is_none(read):
    assert read(year=range(1961, 2021), No=range(60)).feature_names == ["year", "dose"]


def test_several_names_of_a_target_are_refused(read):
    columns = {"label": [0, 1] * 30, "Class": [1, 2, 3] * 20}
    with pytest.raises(ValueError, match="the target may be label or Class"):
        read(**columns)
    assert read({"target": "Class"}, **columns).class_names == ("1", "2", "3")


@pytest.mark.parametrize(
    ("values", "reason"), [([1, 2, 37], "whole numbers with gaps"), ([0, 1, "none"], "apart from")]
)
def test_a_target_that_may_not_have_classes_needs_a_task(read, values, reason):
    with pytest.raises(ValueError, match=f"{reason}.*dataset.task=classes"):
        read(label=values * 20)
    assert len(read({"task": "classes"}, label=values * 20).class_names) == 3


def test_a_name_in_single_quotes_is_recognized(read):
    assert read(**{"'OBS'": range(60)}).feature_names == ["dose"]
