"""A column has one unit: another one is refused, or converted as its user says."""

import json
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from fedlocal.data import csv, read_table
from fedlocal.data.loaders.nodes.local_files import read_local_dataset
from fedlocal.data.tables.machines.agreement import build_data_format_json, check_data_formats_match
from fedlocal.data.tables.machines.joining import build_shared_preprocessing
from fedlocal.data.tables.preparation import Preparation, parse_table_preprocessing
from fedlocal.data.tables.public import read_public_column_metadata
from fedlocal.data.tables.units import list_client_column_warnings
from tests.support.choices import sample
from tests.support.data.descriptions import describe_table

RNG = np.random.default_rng(0)
VALUES = RNG.normal(70, 5, 40).round()
# The usual unit; another one, with the same quantities in it; how a user converts it.
OTHERS = {
    "pounds": ("kg", "lb", VALUES * 2, "size: 1 lb = 0.5 kg"),
    "mmol": ("mg/dl", "mmol/l", VALUES / 40, "size: 1 mmol/l = 40 mg/dl"),
    "fahrenheit": ("C", "F", VALUES * 1.8 + 32, "size: 32 F = 0 C, 212 F = 100 C"),
    "shares": ("%", "", VALUES / 100, "size: 1 = 100 %"),
}


def people(values, unit):
    cells = [f"{value:.10g} {unit}".strip() for value in values]
    return pd.DataFrame({"size": cells, "label": ["ill", "well"] * (len(values) // 2)})


@pytest.fixture(params=OTHERS)
def case(request, saved):
    unit, other, values, equation = OTHERS[request.param]
    return saved(people(VALUES, unit), "h/a.csv"), saved(people(values, other), "h/b.csv"), equation


@pytest.mark.extended
def test_files_of_a_folder(case):
    first, _, equation = case
    with pytest.raises(
        ValueError, match=r"size .* in .*b\.csv, and is in .*a\.csv.*dataset\.units"
    ):
        read_table(first.parent)
    table = read_table(first.parent, units=[equation])
    right = (VALUES - VALUES.mean()) / VALUES.std()
    assert table.x[:, 0] == pytest.approx(np.r_[right, right], abs=1e-5)
    assert f"converted: {equation}" in table.preparation.lines()


@pytest.mark.extended
def test_a_test_file(case):
    first, other, equation = case
    with pytest.raises(ValueError, match=r"size .*b\.csv, and is in .* in the training examples"):
        csv(first, test=str(other))
    data = csv(first, test=str(other), units=equation)
    assert data.x_test.numpy() == pytest.approx(data.x_train.numpy(), abs=1e-5)


@pytest.mark.extended
@pytest.mark.parametrize("case", sample(OTHERS, 4, keep=["fahrenheit"]), indirect=True)
def test_machines(case, tmp_path):
    first, other, equation = case
    with pytest.raises(ValueError, match=r"size .* in b, and is in .* in a"):
        build_shared_preprocessing({"a": describe_table(first), "b": describe_table(other)})
    columns = tmp_path / "columns.json"
    columns.write_text(build_shared_preprocessing({"a": describe_table(first)}).to_json())
    with pytest.raises(ValueError, match=r"size .*b\.csv, and is in"):
        read_local_dataset(other, columns=columns)
    columns.write_text(
        build_shared_preprocessing(
            {"a": describe_table(first), "b": describe_table(other, units=[equation])}
        ).to_json()
    )
    a, b = (read_local_dataset(file, columns=columns).x_train.numpy() for file in (first, other))
    assert a == pytest.approx(b, abs=1e-5) and a.std() == pytest.approx(1)


@pytest.mark.parametrize("columns", [None, {"size": [0, 200]}])
def test_machines_without_descriptions_compare_their_units(saved, columns):
    public = columns and read_public_column_metadata(
        {"columns": columns, "target": {"label": ["ill", "well"]}}
    )
    files = {unit: saved(people(VALUES, unit), f"{unit}.csv") for unit in ("kg", "lb")}
    told = {
        unit: build_data_format_json(read_local_dataset(f, columns=public).preparation)
        for unit, f in files.items()
    }
    with pytest.raises(ValueError, match="size is in lb in two, and is in kg in one"):
        check_data_formats_match({"one": told["kg"], "two": told["lb"]})


def test_public_knowledge_may_state_the_unit(saved):
    size = {"low": 0, "high": 200, "unit": "kg"}
    known = {"columns": {"size": size}, "target": {"label": ["ill", "well"]}}
    path = saved(people([200, 400] * 9, "lb"))
    with pytest.raises(ValueError, match="size is in lb"):
        read_table(path, preparation=known)
    assert (
        read_table(path, preparation=known, units="size: 2 lb = 1 kg").x.tolist() == [[0], [1]] * 9
    )


def test_other_rows(saved):
    path = saved(people(VALUES, "kg"))
    made = read_table(path, units=["size: 1 lb = 0.5 kg"]).preparation
    made = Preparation.from_json(json.loads(made.to_json()))
    right = (80 - VALUES.mean()) / VALUES.std()
    for cells in ([80], ["80 kg"], ["160 lb"], ["80 KG", "160 lbs"]):
        found = made.inputs(pd.DataFrame({"Size": cells}))
        assert found[:, 0] == pytest.approx([right] * len(cells))
    with pytest.raises(ValueError, match="size is in stone in the given rows, and is in kg"):
        made.inputs(pd.DataFrame({"size": ["12 stone"]}))


def test_a_preparation_of_format_3_has_its_units_in_words(saved):
    stored = json.loads(read_table(saved(people(VALUES, "kg"))).preparation.to_json())
    del stored["notation"]
    stored["source"] = "t.csv (separated by tabs, size in kg, time in bed in h)"
    found = parse_table_preprocessing(Path("preparation.json"), stored | {"format": 3})
    assert found.notation.units == {"size": "kg", "time in bed": "h"}


def test_two_units_in_one_file(saved, caplog):
    path = saved(
        pd.concat([people(VALUES, "kg"), people(VALUES * 2, "lb")]).assign(age=[1, 5] * 40)
    )
    read_table(path, target="label")
    assert "size is text, as it has the units kg, lb; to convert" in caplog.text
    x = read_table(path, target="label", units="size: 1 lb = 0.5 kg").x[:, 0]
    assert x[:40] == pytest.approx(x[40:]) and x.std() == pytest.approx(1)


def test_a_target_has_one_unit(saved):
    saved(people(VALUES + 0.5, "kg"), "h/a.csv")
    folder = saved(people(VALUES * 2 + 1, "lb"), "h/b.csv").parent
    with pytest.raises(ValueError, match="size is in lb"):
        read_table(folder, target="size")
    y = read_table(folder, target="size", units="size: 1 lb = 0.5 kg").y
    assert y.tolist() == [*(VALUES + 0.5)] * 2


def test_numbers_without_a_unit_that_fit_are_taken(saved, caplog):
    saved(people(VALUES, "kg"), "h/a.csv")
    saved(people(VALUES, "Kg."), "h/b.csv")
    table = read_table(saved(people(VALUES, ""), "h/c.csv").parent)
    assert table.x[:40].tolist() == table.x[80:].tolist()
    assert caplog.messages[-1].endswith("c.csv: size has no unit, and is assumed to be in kg")


def test_a_column_that_is_left_out_may_have_any_unit(saved):
    saved(people(VALUES, "kg").assign(age=VALUES), "h/a.csv")
    folder = saved(people(VALUES, "lb").assign(age=VALUES), "h/b.csv").parent
    assert read_table(folder, drop="size").feature_names == ["age"]


LOADS = 15 - np.random.default_rng(0).exponential(8, 2000)


@pytest.mark.parametrize(
    ("first", "second", "warns"),
    [
        pytest.param(LOADS, np.linspace(14, 60, 2000), False, id="two stations"),
        pytest.param(LOADS, LOADS * 1.8 + 32, True, id="Celsius and Fahrenheit"),
        pytest.param(LOADS + 80, np.linspace(90, 260, 2000), True, id="kilograms and pounds"),
    ],
)
def test_only_a_difference_that_units_explain_is_named(first, second, warns):
    frame = pd.DataFrame({"x": np.r_[first, second]})
    assert (
        bool(list_client_column_warnings(frame, ["x"], np.arange(4000) // 2000, ["a", "b"]))
        == warns
    )


@pytest.mark.extended
def test_ranges_that_do_not_overlap_are_named(saved, caplog):
    first = saved(people(VALUES, ""), "h/a.csv")
    other = saved(people(VALUES * 2.2, ""), "h/b.csv")
    for read in (
        lambda: read_table(first.parent),
        lambda: csv(first, test=str(other)),
        lambda: build_shared_preprocessing(
            {"a": describe_table(first), "b": describe_table(other)}
        ),
    ):
        caplog.clear()
        read()
        assert "do not overlap; are the units the same? size (65 to 75 in " in caplog.text
    caplog.clear()
    read_table(saved(people(VALUES + 4, ""), "h/b.csv").parent)
    assert caplog.messages == []


@pytest.mark.parametrize(
    "given",
    [
        "1 lb = 2 kg",
        "size: lb = kg",
        "size: 0 lb = 0 kg",
        "size: 1 kg = 2 kg",
        "size: 1 F = 2 C, 3 K = 4 C",
    ],
)
def test_a_conversion_that_cannot_be_read(saved, given):
    with pytest.raises(ValueError, match="units: cannot read"):
        read_table(saved(people(VALUES, "kg")), units=[given])


def test_a_conversion_of_no_column(saved):
    with pytest.raises(ValueError, match=r"units=sise: no such column \(did you mean size"):
        read_table(saved(people(VALUES, "kg")), units=["sise: 1 lb = 2 kg"])


@pytest.mark.parametrize(
    "cells", [["1", "1a", "2", "2b", "3", "3a"], ["2020Q1", "2020Q2", "2021Q1", "2021Q2"]]
)
def test_names_with_digits_have_no_units(saved, caplog, cells):
    read_table(
        saved(
            pd.DataFrame(
                {
                    "level": cells * 6,
                    "age": [1, 5, 2] * 2 * len(cells),
                    "y": [0, 1] * 3 * len(cells),
                }
            )
        )
    )
    assert "units" not in caplog.text


@pytest.mark.parametrize(
    "unit", ["kg/m2", "/min", "1/min", "mm Hg", "10^9/l", "ml/min/1.73m2", "°C", "µmol/l"]
)
def test_units_of_clinics(saved, unit):
    made = read_table(saved(people(VALUES, unit))).preparation
    assert made.notation.units == {"size": unit} and made.columns[0].mean == VALUES.mean()


@pytest.mark.parametrize("units", [("G/l", "g/l"), ("MU/l", "mU/l")])
def test_capitals_that_make_another_unit(saved, units):
    for k, unit in enumerate(units):
        folder = saved(people(VALUES, unit), f"h/{k}.csv").parent
    with pytest.raises(ValueError, match=f"size is in {units[1]}"):
        read_table(folder)


def test_a_line_with_a_single_unit(tmp_path):
    for unit in ("kg", "lb"):
        (tmp_path / f"{unit}.csv").write_text(f"age,size,y\n,{unit},\n" + "3,70,a\n5,80,b\n" * 4)
    with pytest.raises(ValueError, match="size is in lb"):
        read_table(tmp_path)


def test_one_conversion_leads_to_the_next(saved, caplog):
    path = saved(
        pd.DataFrame({"size": ["2 lb", "4", "3 kg"] * 4, "x": [1, 5] * 6, "y": [0, 1] * 6})
    )
    made = read_table(path, units=["size: 1 lb = 0.5 kg", "size: 1 = 1 lb"]).preparation
    assert (made.columns[0].mean, caplog.messages) == (2, [])


def test_a_limit_is_no_number_to_convert(saved):
    made = read_table(saved(people(VALUES, "kg")), units="size: 1 lb = 0.5 kg").preparation
    with pytest.raises(ValueError, match="'<100', which is not a number"):
        made.inputs(pd.DataFrame({"size": ["<100"]}))


def test_settings_that_find_no_cell_are_named(saved, caplog):
    read_table(saved(people(VALUES, "")), units="size: 1 lb = 0.5 kg", missing=[-99, 70])
    assert caplog.messages[0].endswith("have no effect: -99, size: 1 lb = 0.5 kg")
