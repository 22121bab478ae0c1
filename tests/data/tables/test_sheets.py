"""What a sheet tells beside its frame: units, the lines of rows, and how its file was read."""

import gzip
import json
import math

import numpy as np
import pandas as pd
import pytest

from fedlocal.data.tables.files import layout, parsing
from fedlocal.data.tables.files.frames import read_table_file
from fedlocal.data.tables.fitting import Category
from tests.support.data.files import written

REPORT = """Report of the ward

age;dose;note
[years];(mg);-
54;5,5;"first
second"

;;
age;dose;note
 \t
61;6,5;b

47;7,5;c
Total;19,5;
Source: Ann
"""


def workbook(path, **sheets):
    book = pytest.importorskip("openpyxl").Workbook()
    for name, rows in sheets.items():
        sheet = book.create_sheet(name)
        for row in rows:
            sheet.append(row)
    book.save(path)
    return path


def lines(sheet):
    return [sheet.find_line(row) for row in range(len(sheet.frame))]


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("pack", [str.encode, lambda text: gzip.compress(text.encode("utf-16"))])
def test_lines_after_titles_empty_rows_repeated_names_and_breaks(tmp_path, end, pack):
    sheet = read_table_file(written(tmp_path, pack(REPORT.replace("\n", end))))
    assert sheet.frame.dose.tolist() == [5.5, 6.5, 7.5]
    assert lines(sheet) == [5, 11, 13]
    assert sheet.units == {"age": "years", "dose": "mg"}
    assert sheet.frame.attrs == {} and sheet.frame.index.equals(pd.RangeIndex(3))


@pytest.mark.parametrize(
    ("text", "right"),
    [
        ('age\n5\n""\n\n7\n', [2, 5]),
        ("a\tb\n5\t1\n\t\n \n7\t2\n", [2, 5]),
        ("a b\n5 1\n\t\n7  2\n", [2, 4]),
        ("a b\n5 1\n\xa0\n7 2\n", [2, 4]),
        ("a,b\n5,1\n-,-\n7,2\n", [2, 4]),
        ("@relation r\n@attribute a real\n@attribute b real\n@data\n5,1\n% c\n7,2\n", [5, 7]),
    ],
)
def test_lines_among_rows_without_values(tmp_path, text, right):
    sheet = read_table_file(written(tmp_path, text))
    assert sheet.frame.iloc[:, 0].tolist() == [5, 7]
    assert lines(sheet) == right


def test_rows_of_a_sheet_and_of_parquet(tmp_path):
    rows = [
        [],
        ["Ward"],
        ["age", "dose", "note"],
        [5, 1, "a\nb\n"],
        [],
        [6, 2, "c"],
        [7, "<1", "d"],
    ]
    sheet = read_table_file(workbook(tmp_path / "t.xlsx", data=rows))
    assert lines(sheet) == [4, 6, 7]
    assert sheet.non_numeric["dose"].startswith("'<1' in line 7 ")
    pytest.importorskip("pyarrow")
    sheet.frame.attrs["by"] = "Ann"
    sheet.frame.to_parquet(tmp_path / "t.parquet")
    sheet = read_table_file(tmp_path / "t.parquet")
    assert (lines(sheet), sheet.frame.attrs) == ([1, 2, 3], {})
    assert sheet.non_numeric["dose"].startswith("'<1' in line 3 ")


def test_a_layout_stands_in_place_of_all_guesses(tmp_path, monkeypatch):
    path = written(tmp_path, REPORT.replace("first", "Genève").encode("cp1252"))
    first = read_table_file(path, encoding="cp1252")
    assert first.layout == {
        **{"encoding": "cp1252", "separator": ";", "decimal": ",", "above": 2},
        **{"header": True, "units": True, "totals": 1, "below": 1},
    }
    for module, guesses in (
        (layout, ("find_separator", "infer_decimal_sign")),
        (layout, ("_count_title_rows", "_is_header_row", "_starts_with_unit_row")),
        (parsing, ("_is_last_row_footnote", "_is_last_row_totals")),
    ):
        for guess in guesses:
            monkeypatch.setattr(module, guess, None)
    again = read_table_file(path, layout=json.loads(json.dumps(first.layout)))
    pd.testing.assert_frame_equal(again.frame, first.frame)
    assert again[2:6] == first[2:6]


def test_a_layout_goes_before_guesses_and_after_arguments(tmp_path):
    path = written(tmp_path, "a;b\n1;1,234\n2;2,5\n")
    assert read_table_file(path, layout={"header": False}).frame.shape == (3, 2)
    assert read_table_file(path, header=True, layout={"header": False}).frame.b.tolist() == [
        1.234,
        2.5,
    ]
    path = workbook(tmp_path / "t.xlsx", one=[["a", "b"], [1, 2]], two=[["c", "d"], [3, 4]])
    assert read_table_file(path).layout["sheet"] == "one"
    assert read_table_file(path, layout={"sheet": "two"}).frame.to_dict("list") == {
        "c": [3],
        "d": [4],
    }
    with pytest.raises(ValueError, match="holds no table in a sheet three"):
        read_table_file(path, layout={"sheet": "three"})


@pytest.mark.parametrize(
    ("text", "units"),
    [
        ("a,b,c\n[-],ml/(kg min),\n1,2,x\n", {"b": "ml/(kg min)"}),
        ("a,b\n[kg],-\n1,x\n2,y\n", {"a": "kg"}),
        (",a,,b,c\n,kg,,cm,text\n,1,,2,x\n", {"a": "kg", "b": "cm"}),
        ("a,b\na,b\n1,2\n", {}),
        ("a,b\nkg,cm\n1,2\na,b\n3,4\nTotal,6\n", {"a": "kg", "b": "cm"}),
        ("a,b,c\nkg,cm,\n1,2,3 %\n", {"a": "kg", "b": "cm", "c": "%"}),
    ],
)
def test_units(tmp_path, text, units):
    assert read_table_file(written(tmp_path, text), header=True).units == units


@pytest.mark.parametrize("first", ["pending,pending,well", "(5.2),(1.5),ill", "5.2-,1.5-,ill"])
def test_an_example_gives_no_units(tmp_path, first):
    sheet = read_table_file(written(tmp_path, f"a,b,c\n{first}\n" + "1,2,well\n" * 20))
    assert (len(sheet.frame), sheet.units, [*sheet.non_numeric]) == (21, {}, ["a", "b"])


@pytest.mark.parametrize("width", [0, parsing.WIDE_TABLE_COLUMNS])
def test_names_in_other_letter_case(tmp_path, caplog, width):
    names, more = "".join(f",x{k}" for k in range(width)), ",1" * width
    rows = f"01,None,1,2,3{more}\n1,ill,4,5,{more}\n,,4,5,6{more}\n"
    path = written(tmp_path, f"Site,State,Zip,zip,Code{names}\n{rows}")
    sheet = read_table_file(
        path, client="site", target="STATE", keep=["state"], texts=["zip", "c*"]
    )
    right = {"Site": ["01", "1", None], "State": ["None", "ill", None], "Zip": [1, 4, 4]}
    right |= {"zip": ["2", "5", "5"], "Code": ["3", None, "6"]}
    pd.testing.assert_frame_equal(
        sheet.frame.iloc[:, :5].fillna("-"), pd.DataFrame(right).fillna("-")
    )
    assert caplog.messages == []


def test_a_class_called_none_beside_row_names_of_r(tmp_path):
    path = written(tmp_path, '"state","age"\n"1","None",5\n"2","ill",6\n')
    assert read_table_file(path, target="state", keep=["state"]).frame.state.tolist() == [
        "None",
        "ill",
    ]


def test_clients_of_parquet_that_are_one_number(tmp_path):
    pytest.importorskip("pyarrow")
    pd.DataFrame({"site": ["01", "1"], "age": [5, 6]}).to_parquet(tmp_path / "t.parquet")
    assert read_table_file(tmp_path / "t.parquet", client="site").frame.site.tolist() == ["01", "1"]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("text", "notes"),
    [
        ("a,b\n5,True\nNA,?\n7,False\n", "1 row without values left out"),
        ("a,,b\n5,,True\n7,,False\n", "1 empty column left out"),
        ("a,b,\n5,True,\n\ufeffa,b ,\n7,False,\n", "repeated names left out (1 lines)"),
    ],
)
def test_what_is_left_out_is_noted_and_changes_no_type(tmp_path, text, notes):
    sheet = read_table_file(written(tmp_path, text), header=True)
    pd.testing.assert_frame_equal(sheet.frame, pd.DataFrame({"a": [5, 7], "b": [True, False]}))
    assert sheet.notes == notes


def test_infinity_beside_a_missing_number(tmp_path):
    frame = read_table_file(written(tmp_path, "a,b\n1,inf\n2,\n3,5\n")).frame
    np.testing.assert_array_equal(frame.b, [math.inf, math.nan, 5])


def test_full_width_letters_are_their_twins(tmp_path):
    wide = "\uff49\uff4c\uff4c"
    frame = read_table_file(written(tmp_path, f"a,b,c\n1,{wide},{wide}\n2,ill,well\n")).frame
    assert frame.to_numpy().tolist() == [[1, "ill", wide], [2, "ill", "well"]]
    assert Category("c", ("ill", "well")).encode(frame.c).tolist() == [[1, 0], [0, 1]]


def test_arff_with_a_mark_and_bytes_that_look_like_breaks(tmp_path):
    text = "\ufeff@relation r\n@attribute town string\n@attribute a real\n@data\nÅre,1\nUlm,2\n"
    assert read_table_file(written(tmp_path, text)).frame.town.tolist() == ["Åre", "Ulm"]


def test_values_that_are_mostly_below_a_limit_are_named(tmp_path):
    rows = "".join(",".join([cell] * 7) + "\n" for cell in ("0.5", "<0.1", "<0.1"))
    sheet = read_table_file(written(tmp_path, "a,b,c,d,e,f,g\n" + rows), header=True)
    assert [*sheet.non_numeric] == [*"abcdefg"]
    assert sheet.non_numeric["g"].startswith("'<0.1' in line 3 and 1 more")


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize(("separator", "decimal"), [(",", "."), (";", ","), ("\t", ",")])
@pytest.mark.parametrize("at_once", [0, parsing.MAX_UNCHUNKED_BYTES])
def test_a_wide_table(tmp_path, monkeypatch, separator, decimal, at_once):
    monkeypatch.setattr(parsing, "MAX_UNCHUNKED_BYTES", at_once)
    rng = np.random.default_rng(0)
    columns = {f"x{k}": rng.integers(0, 9, 30) for k in range(1500)}
    # The ends of the rows show neither the decimal sign nor the text.
    columns |= {"x700": rng.normal(size=30).round(3), "x701": ["a", "b", math.nan] * 10}
    right = pd.DataFrame(columns | {"x702": [str(2**53 + 1), math.nan] * 15})
    text = right.astype({"x703": float}).to_csv(sep=separator, decimal=decimal, index=False)
    pd.testing.assert_frame_equal(
        read_table_file(written(tmp_path, text)).frame, right, check_exact=True
    )


def test_numbers_of_a_workbook_beside_texts_with_decimal_commas(tmp_path):
    columns = {"a": ["5,8", "7,25"] * 4, "b": [1.234, -2.345] * 4, "c": [7, None] * 4}
    pd.DataFrame(columns).to_excel(tmp_path / "t.xlsx", index=False)
    assert read_table_file(tmp_path / "t.xlsx").frame.iloc[0].tolist() == [5.8, 1.234, 7]


def test_one_name_beside_an_index(tmp_path):
    (tmp_path / "t.csv").write_text('"","speed"\n"1",850\n"2",740\n"3",900\n')
    assert read_table_file(tmp_path / "t.csv").frame["speed"].tolist() == [850, 740, 900]
