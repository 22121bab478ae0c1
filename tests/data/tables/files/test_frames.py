"""Files with tables as people have them, written here, and the frame that each means."""

import gzip
import math
import sys
from typing import Any

import numpy as np
import pandas as pd
import pytest

from fedlocal.data.tables.files.layout import MIN_SAMPLE_BYTES
from fedlocal.data.tables.fitting import Category
from tests.support.data.files import (
    written,
)
from tests.support.data.frames import read_frame

NAN = math.nan
PATIENTS = {"age": [54, 61, 47], "dose": [5.8, NAN, 4.25], "town": ["Bern", "Genève", "Bern"]}
PLAIN = "age,dose,town\n54,5.8,Bern\n61,,Genève\n47,4.25,Bern\n"
SEMICOLONS = "age;dose;town\n54;5,8;Bern\n61;;Genève\n47;4,25;Bern\n"


def check(frame: pd.DataFrame, columns: dict[str, list[Any]], read_as: str | None = None) -> None:
    pd.testing.assert_frame_equal(frame, pd.DataFrame(columns))
    assert read_as is None or frame.attrs["read_as"] == read_as


@pytest.mark.extended
@pytest.mark.parametrize(
    ("content", "read_as"),
    [
        (PLAIN, ""),
        (PLAIN.replace("\n", "\r\n"), ""),
        (PLAIN.replace("\n", "\r"), ""),
        (PLAIN.encode("utf-8-sig"), ""),
        (PLAIN.encode("utf-16"), "encoding utf-16-le"),
        (f"\ufeff{PLAIN}".encode("utf-16-be"), "encoding utf-16-be"),
        (gzip.compress(PLAIN.encode(), mtime=0), ""),
        (PLAIN.replace("è", "e\u0300"), ""),
        (PLAIN.replace(",", " , "), ""),
        (PLAIN.replace(",", '", "').replace("\n", '"\n"')[:-1].join(('"', "")), ""),
        (PLAIN.replace("\n", ",\n"), ""),
        (PLAIN.replace("\n", ",,,\n"), ""),
        (PLAIN.replace("\n", "\n\n"), ""),
        (PLAIN + ",,\n,,\n", "2 rows without values left out"),
        (PLAIN.replace("\n", "\n  \n,,\n"), "4 rows without values left out"),
        (PLAIN.replace(",,", ",?,"), ""),
        (PLAIN.replace(",,", ",n.a.,"), ""),
        (PLAIN.replace(",", "\t"), "separated by tabs"),
        (PLAIN.replace(",", "|"), "separated by bars"),
        (PLAIN.replace(",,", " ? ").replace(",", "   "), "separated by spaces"),
        (SEMICOLONS, "separated by semicolons, decimal commas"),
        ("sep=;\n" + SEMICOLONS, "separated by semicolons, decimal commas"),
        ("Patients\n\n" + PLAIN, "1 line above the header left out"),
        ("Patients,,\n,,\n" + PLAIN, "1 line above the header left out"),
        (
            PLAIN + "Source: the registry\n",
            "1 line below the table left out (Source: the registry)",
        ),
        (PLAIN.replace("town\n", "town\nyears,mg,-\n"), "line 2 (years, mg, -) left out"),
        (PLAIN.replace("61", "age,dose,town\n61"), "repeated names left out (1 lines)"),
    ],
)
def test_one_table_in_many_habits(tmp_path, content, read_as):
    check(read_frame(written(tmp_path, content)), PATIENTS, read_as)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("cells", "values"),
    [
        (["20_29", "30_39"], ["20_29", "30_39"]),
        (["2024-01-31", "2024-02-01"], ["2024-01-31", "2024-02-01"]),
        (["01.02.2024", "02.02.2024"], ["01.02.2024", "02.02.2024"]),
        (["True", "False"], [True, False]),
        (["TRUE", ""], [1.0, NAN]),
        (['"1,234"', '"1,234,567.5"'], [1234.0, 1234567.5]),
        (['"5,8"', '"61,25"'], [5.8, 61.25]),
        (["\u22125", "7"], [-5, 7]),
        (["20 %", "7.5%"], [20.0, 7.5]),
        (["12 kg", "k.A."], [12.0, NAN]),
        (['"$1,200"', "$13"], [1200, 13]),
        (["12 kg", "12 lb"], ["12 kg", "12 lb"]),
        (["A1", "A2"], ["A1", "A2"]),
        (["1e3", "-.5"], [1000.0, -0.5]),
        (["1.0", "2.0"], [1, 2]),
        (["inf", "5"], [math.inf, 5.0]),
        (["unknown", "known"], ["unknown", "known"]),
        (["unknown", "5"], [NAN, 5.0]),
        (["\uff15\uff0e\uff15", "7"], [5.5, 7.0]),
        (["9007199254740993", ""], ["9007199254740993", None]),
        (["1" * 30, "2" * 30], ["1" * 30, "2" * 30]),
    ],
)
def test_cells(tmp_path, cells, values):
    text = "age,cell\n" + "".join(f"{row},{cell}\n" for row, cell in enumerate(cells, start=5))
    check(read_frame(written(tmp_path, text)), {"age": [5, 6], "cell": values})


@pytest.mark.parametrize(
    "rows", ["5.1,3.5,setosa\n4.9,3.0,virginica\n", "30,64,1\n30,62,3\n", "p,x,s\ne,x,y\np,b,s\n"]
)
def test_without_a_header_no_example_is_lost(tmp_path, rows):
    frame = read_frame(written(tmp_path, rows))
    assert len(frame) == rows.count("\n")
    assert list(frame) == ["column 1", "column 2", "column 3"]
    assert frame.attrs["read_as"] == "no header"


def test_a_doubtful_first_line_is_a_question(tmp_path):
    path = written(tmp_path, "0,1,2\n0.5,0.6,1.7\n0.4,0.6,1.5\n")
    with pytest.raises(ValueError, match=r"t\.csv, line 1: .*header=True or header=False"):
        read_frame(path)
    assert list(read_frame(path, header=True)) == ["0", "1", "2"]
    assert len(read_frame(path, header=False)) == 3


@pytest.mark.extended
@pytest.mark.parametrize(
    ("encoding", "words"),
    [
        ("cp1250", "Gdańsk Dvořák Plzeň Győr Brăila Čakovec Żywiec"),
        ("cp1251", "Москва да"),
        ("cp1253", "Αθήνα"),
        ("cp1254", "İstanbul Muğla Beşiktaş"),
        ("gbk", "男 北京"),
        ("mac_roman", "Zürich España Größe"),
        ("cp850", "Zürich España Genève"),
    ],
)
def test_another_encoding_is_not_taken_for_that_of_western_europe(tmp_path, encoding, words):
    for word in words.split():
        path = written(tmp_path, f"age,town\n1,{word}\n2,Bern\n".encode(encoding))
        with pytest.raises(ValueError, match="line 2: not text in utf-8"):
            read_frame(path)
        assert read_frame(path, encoding=encoding)["town"][0] == word


def test_a_last_row_that_may_be_a_summary_is_refused_unless_kept(tmp_path):
    path = written(tmp_path, "company,pay,ill\nShell,1500,1\nEni,2500,0\nTotal,1700,0\n")
    with pytest.raises(ValueError, match=r"'Total', and may be a summary; .*dataset.keep=\[1\]"):
        read_frame(path)
    assert len(read_frame(path, keep=[1])) == len(read_frame(path, keep=["company"])) == 3


@pytest.mark.parametrize(
    ("content", "kind"),
    [
        ("<!DOCTYPE html>\n<html><body>Sign in, please</body></html>", "a web page"),
        ('[{"age": 5, "ill": 1},\n {"age": 7, "ill": 0}]', "JSON"),
        (bytes(range(128)) * 40, "binary data"),
        (b"$FL2@(#) SPSS DATA FILE" + bytes(200), "an SPSS file"),
    ],
)
def test_what_is_no_table_is_named(tmp_path, content, kind):
    with pytest.raises(ValueError, match=rf"t\.csv: not a table but {kind}"):
        read_frame(written(tmp_path, content))


def test_a_title_with_as_many_words_as_columns(tmp_path):
    text = "Patients of 2024\nage\tdose\till\n" + "54\t5.5\t1\n" * 30
    frame = read_frame(written(tmp_path, text))
    assert frame.shape == (30, 3)
    assert frame.attrs["read_as"] == "separated by tabs, 1 line above the header left out"


def test_names_as_savetxt_writes_them(tmp_path):
    check(read_frame(written(tmp_path, "# a b\n1 2\n3 4\n")), {"a": [1, 3], "b": [2, 4]})


def test_row_names_of_r(tmp_path):
    text = '"age","dose"\n"1",54,5.5\n"2",61,7\n'
    check(
        read_frame(written(tmp_path, text)),
        {"column 1": [1, 2], "age": [54, 61], "dose": [5.5, 7.0]},
    )


@pytest.mark.extended
@pytest.mark.parametrize(
    ("odd", "advice"),
    [
        *((each, "correct it or leave it empty") for each in ("about 7", "20 %", "V57", "12 kg")),
        ("<0.01", "write a number, such as half of a lower limit"),
        ("120/80", "write two columns for two numbers"),
        *((each, "if it is negative, write the minus in front") for each in ("(5.2)", "5.2-")),
        ("refused", "if it means a missing value, set 'dataset.missing=[refused]'"),
        ("not done", "if it means a missing value, set 'dataset.missing=[\"not done\"]'"),
    ],
)
def test_the_cells_that_make_text_of_numbers_are_named(tmp_path, odd, advice):
    rows = "".join(f"{row},{row}\n" for row in range(2000))
    path = written(tmp_path, f"age,dose\n\n{rows}50,{odd}\n5,{odd}\n")
    frame = read_frame(path)
    assert frame["dose"].iloc[-1] == odd
    assert frame.attrs["non_numeric"] == {"dose": f"'{odd}' in line 2003 and 1 more ({advice})"}


def test_excel(tmp_path):
    pytest.importorskip("openpyxl")
    sheet = pd.DataFrame(PATIENTS)
    sheet.to_excel(tmp_path / "t.XLSX", index=False, startrow=2)
    check(read_frame(tmp_path / "t.XLSX"), PATIENTS, "")


def test_merged_cells_of_excel_stand_in_each_of_their_rows(tmp_path):
    openpyxl = pytest.importorskip("openpyxl")
    book = openpyxl.Workbook()
    for row in (["Wards of 2026"], ["ward", "age"], ["Ost", 54], ["", 61], ["West", 47], ["", 33]):
        book.active.append(row)
    for cells in ("A1:B1", "A3:A4", "A5:A6"):
        book.active.merge_cells(cells)
    book.save(tmp_path / "t.xlsx")
    columns = {"ward": ["Ost", "Ost", "West", "West"], "age": [54, 61, 47, 33]}
    check(read_frame(tmp_path / "t.xlsx"), columns, "1 line above the header left out")


def test_arff(tmp_path):
    names = (
        "@ATTRIBUTE 'blood group' {A, 'AB', O}\n@attribute age numeric\n@attribute ill {'y','n'}\n"
    )
    rows = "'AB',54,'y'\n% a comment\n'it\\'s',?,'n'\nO,61,'y'\n"
    path = written(tmp_path, "% Patients\n@relation wards\n" + names + "@data\n" + rows, "t.arff")
    columns = {"blood group": ["AB", "it's", "O"], "age": [54, NAN, 61], "ill": ["y", "n", "y"]}
    check(read_frame(path), columns, "ARFF")
    with path.open("a") as file:
        file.write("O,61\n" * 2)
    with pytest.raises(ValueError, match="line 11: 2 cells, and 3 in other lines"):
        read_frame(path)


def test_two_numbers_in_a_cell_and_values_below_a_limit_are_explained(tmp_path):
    rows = "".join(f"{k},12{k % 10}/8{k % 10},0.5\n" for k in range(20))
    frame = read_frame(written(tmp_path, "age,pressure,lead\n" + rows + "50,120/80,<0.01\n"))
    assert frame.pressure.iloc[-1] == "120/80"
    assert "'120/80' in line 2 and 20 more (write two" in frame.attrs["non_numeric"]["pressure"]
    assert "'<0.01' in line 22 (write a number" in frame.attrs["non_numeric"]["lead"]


def test_spaces_that_look_alike_are_one(tmp_path):
    path = written(
        tmp_path, "pain,age\ntypical angina,5\ntypical\xa0angina,6\ntypical \u2009angina,7\n"
    )
    frame = read_frame(path)
    check(frame, {"pain": ["typical angina"] * 3, "age": [5, 6, 7]})
    # A stored preparation may have such a category.
    stored = Category("pain", ("none", "typical\xa0angina"))
    assert stored.encode(frame.pain).tolist() == [[0, 1]] * 3


def test_excel_with_notes_on_the_first_sheet(tmp_path):
    pytest.importorskip("openpyxl")
    notes = pd.DataFrame({"a": ["Patients of 2024", "", "Ask Ann"]})
    with pd.ExcelWriter(tmp_path / "t.xlsx") as file:
        notes.to_excel(file, sheet_name="notes", index=False, header=False)
        pd.DataFrame(PATIENTS).to_excel(file, sheet_name="data", index=False)
    check(read_frame(tmp_path / "t.xlsx"), PATIENTS, "sheet data of 2")


@pytest.mark.parametrize(
    ("text", "rows", "read_as"),
    [
        ("town,pay,ill\nBern,1500.5,1\nGenf,2499.5,0\nSumme,4000.0,\n", 2, "Summe"),
        ("id,pay,ill\n1,1500,1\n2,2500,0\nTotal:,4000,1\n", 2, "Total:"),
        ("id;pay;ill\n1;1,5;1\n2;2,5;0\nSumme;4,0;1\nMittelwert;2,0;0,5\n", 2, "Mittelwert"),
        ("id,pay,ill\n1,1500,1\n2,2500,0\nTotal,4000,\n,,\nSource: Ann,,\n", 2, "Total"),
        ("town,pay,ill\nBern,1,1\nGenf,2,0\nSumme,3,\nMittelwert,1.5,\n", 2, "Summe"),
        ("town,pay,ill\nBern,1500,1\nGenf,2500,0\nTotal,4000,1\n", 2, "Total"),
        ("pay,town,ill\n1500,Bern,1\n2500,Genf,0\n2000,Mean,0.5\n", 2, "Mean"),
        # An effect may be total.
        ("effect,pay,ill\ntotal,1500,1\nnone,2500,0\ntotal,4000,\n", 3, ""),
        ("kind,pay,ill\nmean,1500,1\nmean,2500,0\nmean,4000,1\n", 3, ""),
        ("kind,pay,ill\nmean,1500,1\nmean,2500,0\nsum,4000,\n", 3, ""),
    ],
)
def test_a_last_row_of_totals(tmp_path, text, rows, read_as):
    frame = read_frame(written(tmp_path, text))
    assert len(frame) == rows
    assert frame["pay"].dtype != "str" and frame["ill"].dtype != "str"
    assert (f"the last row left out ({read_as})" in frame.attrs["read_as"]) == bool(read_as)


def test_a_missing_package_is_named_with_its_command(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "openpyxl", None)
    with pytest.raises(ModuleNotFoundError, match=r"pip install 'fedlocal\[tables\]'"):
        read_frame(written(tmp_path, b"PK\3\4"))


def test_names_are_unique_and_clean(tmp_path):
    frame = read_frame(written(tmp_path, ' "long\nname" ,x,x,,e\u0301\n1,2,3,4,5\n'))
    assert list(frame) == ["long name", "x", "x.1", "column 4", "é"]


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("", "holds no table"),
        ("age,dose\n", "no examples"),
        ("age,dose\n1,2\n3,4,5\n", "line 3: 3 cells, and 2"),
        (PLAIN[:-2], "line 4: ends in 'Ber', and others in 'Bern'; if the file is cut off"),
        ("age,dose,x\n1,2,3\n4,5\n6,7,8\n", "line 3: 2 cells, and 3"),
        ("age,town\n" + "1,a\n2,b\n" * 9 + '"4,b\n5,a\n', "line 20: a quote is missing"),
        ('age,town\n1,a\n2,"b\n3,c\n4,"d\n5,e\n', "line 3: a quote is missing"),
        ("land,2018,2019\na,1,2\nb,3,4\n", "header=True"),
        ("age,dose\n54,5,8\n61,7,1\n", "line 2: 3 cells, and 2"),
        ("age;people\n1;1.234\n2;5.678\n", "1.234.*decimal="),
        ("age,town\n1,Bern\n2,Łódź\n".encode("cp1250"), "line 3: not text.*dataset.encoding="),
        ("age,town\n1,Genève\n2,".encode() + "Genève\n".encode("cp1252"), "line 3: not text"),
        ("age;people\n1;1,234\n2;5,678\n", "column people.*decimal="),
        (gzip.compress(PLAIN.encode(), mtime=0)[:-20], "gzip"),
    ],
)
def test_refused_in_one_line(tmp_path, content, message):
    with pytest.raises(ValueError, match=message) as refused:
        read_frame(written(tmp_path, content))
    assert "\n" not in str(refused.value) and "t.csv" in str(refused.value)


def test_parquet(tmp_path):
    pytest.importorskip("pyarrow")
    frame = pd.DataFrame(PATIENTS).astype({"age": "int8", "town": "category"})
    frame.to_parquet(tmp_path / "t.PARQUET")
    check(read_frame(tmp_path / "t.PARQUET"), PATIENTS, "")


def test_a_file_larger_than_the_free_memory_is_refused_at_once(tmp_path):
    path = written(tmp_path, PLAIN)
    with path.open("r+b") as file:
        file.truncate(1 << 43)
    with pytest.raises(ValueError, match="has 8796"):
        read_frame(path)


@pytest.mark.extended
@pytest.mark.each_value(keep=["\\t-4,5,6,,\\n1,2,b\\n-line 80002: 5 cells, and 3"])
@pytest.mark.parametrize(
    ("end", "message"),
    [
        ("4,5", "line 80002: 2 cells, and 3 in other lines; if the file is cut off here"),
        ("4", "line 80002: 1 cell, .* cut off"),
        ("4,5\n1,2,b\n", "line 80002: 2 cells, and 3 in other lines; write a separator"),
        ('4,"5,6"\n1,2,b\n', "line 80002: 2 cells, and 3"),
        ("note\n1,2,b\n", "line 80002: 1 cell, and 3"),
        ("4,5,6,7\n1,2,b\n", "line 80002: 4 cells, and 3 in other lines; quote"),
        ("4,5,6,,\n1,2,b\n", "line 80002: 5 cells, and 3"),
    ],
)
@pytest.mark.parametrize("separator", [",", "\t"])
def test_a_row_of_another_length_far_from_the_beginning(tmp_path, end, message, separator):
    text = "age,dose,town\n" + "1,2.5,Bern\n2,3.5,\n" * 40_000 + end
    with pytest.raises(ValueError, match=message):
        read_frame(written(tmp_path, text.replace(",", separator)))


def test_rows_beyond_the_sample(tmp_path):
    numbers = np.random.default_rng(0).normal(size=(40_000, 3)).round(3)
    text = pd.DataFrame(numbers, columns=list("abc")).to_csv(index=False)
    assert len(text) > 2 * MIN_SAMPLE_BYTES
    np.testing.assert_array_equal(read_frame(written(tmp_path, text)).to_numpy(), numbers)
