"""Which cells a text file has, by its first lines: separators, names, titles and units."""

import math

import pandas as pd
import pytest

from tests.support.data.frames import read_frame

DOSES = {"dose": [20, 40, 5] * 10, "sex": ["m", "f", "f"] * 10, "outcome": ["ill", "well"] * 15}


def check(path, lines, columns, read_as=None):
    path.write_text("\n".join(lines) + "\n", newline="")
    frame = read_frame(path)
    pd.testing.assert_frame_equal(frame, pd.DataFrame(columns))
    assert read_as is None or frame.attrs["read_as"] == read_as


def rows(columns, form):
    return [form.format(*row) for row in zip(*columns.values(), strict=True)]


@pytest.mark.parametrize("form", ["{} mg,{},{}", "{} mg, {}, {}", "{} mg;{};{}"])
def test_a_unit_in_the_first_column(tmp_path, form):
    names = form.replace(" mg", "").format(*DOSES)
    note = "separated by semicolons, " if ";" in form else ""
    check(tmp_path / "t.csv", [names, *rows(DOSES, form)], DOSES, note + "dose in mg")


def test_a_month_is_no_unit(tmp_path):
    columns = {"visit": ["12 May", "3 May", "27 May"] * 10, "age": [*range(30)]}
    check(tmp_path / "t.csv", ["visit,age", *rows(columns, "{},{}")], columns, "")


@pytest.mark.parametrize("form", ["{} {} {}", '{} "{}" {}', "{}\t{}  {}"])
def test_commas_in_cells_between_spaces(tmp_path, form):
    columns = {
        "column 1": ["Bern,CH", "Ulm,DE"] * 15,
        "column 2": [*range(30)],
        "column 3": [7] * 30,
    }
    if '"' in form:
        columns = {
            "column 1": [*range(30)],
            "column 2": ["Bern, CH", "Ulm, DE"] * 15,
            "column 3": [7] * 30,
        }
    check(tmp_path / "t.data", rows(columns, form), columns, "separated by spaces, no header")


def test_breaks_in_quoted_cells(tmp_path):
    note = ["say hi\nthere, 0"] * 30
    columns = {"a": [0.5] * 30, "b": [*range(30)], "note": note, "c": ["x", "y"] * 15}
    check(tmp_path / "t.csv", ["a,b,note,c", *rows(columns, '{},{},"{}",{}')], columns, "")


def test_a_name_that_is_also_a_value(tmp_path):
    columns = {"treatment": ["placebo", "treatment"] * 5, "age": [*range(10)]}
    check(tmp_path / "t.csv", ["treatment,age", *rows(columns, "{},{}")], columns, "")


def test_an_example_with_a_word_among_numbers_stays_a_question(tmp_path):
    path = tmp_path / "t.csv"
    path.write_text("placebo,not done,good\n" + "placebo,5,good\ndrug,7,poor\n" * 9)
    with pytest.raises(ValueError, match="cannot tell whether this line is the header"):
        read_frame(path)


def test_a_title_row_with_several_cells(tmp_path):
    columns = {"age": [54, 61], "dose": [5.5, 6.5], "hb": [13, 12], "label": [0, 1]}
    lines = ["Report,of the ward,2026,", "age,dose,hb,label", *rows(columns, "{},{},{},{}")]
    check(tmp_path / "t.csv", lines, columns, "1 line above the header left out")


def test_a_first_example_below_names_with_a_gap(tmp_path):
    lines = ["town,dose,", "Bern,NA,x", "Basel,5.5,y", "Ulm,6.5,x"]
    columns = {"town": ["Bern", "Basel", "Ulm"], "dose": [math.nan, 5.5, 6.5]}
    check(tmp_path / "t.csv", lines, columns | {"column 3": ["x", "y", "x"]}, "")


def test_units_below_the_names_with_a_gap(tmp_path):
    columns = {"age": [54, 61], "dose": [5.5, 6.5], "label": [0, 1]}
    lines = ["age,dose,label", "years,mmol/l,", *rows(columns, "{},{},{}")]
    check(tmp_path / "t.csv", lines, columns, "line 2 (years, mmol/l, ) left out")


@pytest.mark.parametrize("first", ["NA,NA,ill", "<5,<1,ill"])
def test_an_example_without_numbers_is_no_row_of_units(tmp_path, first):
    path = tmp_path / "t.csv"
    path.write_text(f"age,dose,state\n{first}\n" + "54,5.5,well\n" * 20)
    assert read_frame(path).state.tolist() == ["ill"] + ["well"] * 20
