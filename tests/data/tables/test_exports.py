"""Exports of several hospitals: identifiers, other columns, other spellings, and the event."""

import numpy as np
import pandas as pd
import pytest

from fedlocal.data import csv, read_table
from fedlocal.data.loaders.nodes.local_files import read_local_dataset
from fedlocal.data.tables.machines.joining import build_shared_preprocessing
from tests.support.data.descriptions import describe_table

RNG = np.random.default_rng(0)
BASE = pd.DataFrame({"age": RNG.normal(50, 9, 60).round(1), "outcome": ["ill", "well"] * 30})
NUMBERS = RNG.permutation(5000)[:60]


@pytest.mark.extended
@pytest.mark.parametrize("different", [60, 30, 6])
@pytest.mark.parametrize(
    "name", ["MRN", "Fallnummer", "Patientennummer", "rownames", "Pat-Nr", "patient_nbr", "subject"]
)
def test_numbers_of_persons_are_no_input(saved, name, different):
    cells = pd.Series(np.resize(NUMBERS[:different], 60), dtype="Int64").mask(BASE.index == 3)
    table = read_table(saved(BASE.assign(**{name: cells})), target="outcome")
    assert table.feature_names == ["age"] and name in table.preparation.left_out


@pytest.mark.parametrize("name", ["Surname", "last_name", "Nachname"])
def test_surnames_are_no_input(saved, name):
    path = saved(BASE.assign(**{name: ["Meier", "Huber", "Roth"] * 20}))
    assert read_table(path, target="outcome").preparation.left_out == {name: "names 3 records"}
    assert len(read_table(path, target="outcome", keep=name).feature_names) == 4


@pytest.mark.parametrize(
    ("name", "cells"),
    [
        ("subject", ["maths", "art", "music"]),
        ("patient", [0, 1]),
        ("patient_age", NUMBERS[:30]),
        ("number_of_patients", NUMBERS[:30]),
        ("visit_number", NUMBERS[:30]),
        ("lipid", NUMBERS[:30]),
        ("Zimmernummer", [1, 2, 3]),
    ],
)
def test_names_that_are_alike_stay_inputs(saved, name, cells):
    path = saved(BASE.assign(**{name: np.resize(cells, 60)}))
    assert read_table(path, target="outcome").preparation.left_out == {}


@pytest.mark.extended
def test_a_column_more_is_dropped(saved):
    first, other = saved(BASE, "h/a.csv"), saved(BASE.assign(ward=[*"xyz"] * 20), "h/b.csv")
    with pytest.raises(ValueError, match=r"a\.csv: there is no column ward.*dataset\.drop=\[ward"):
        read_table(first.parent)
    table = read_table(first.parent, drop=["ward"])
    assert (table.feature_names, table.class_names) == (["age"], ("ill", "well"))
    assert len(csv(first, test=str(first.parent)).x_test) == 120
    told = {"a": describe_table(first), "b": describe_table(other, "outcome")}
    assert build_shared_preprocessing(told, drop=["ward"]).feature_names == ["age"]


@pytest.mark.extended
def test_names_in_other_letter_case_are_matched(saved, tmp_path, caplog):
    first, other = saved(BASE, "h/a.csv"), saved(BASE.rename(columns=str.upper), "h/b.csv")
    table = read_table(first.parent, target="Outcome")
    assert table.x[:60].tolist() == table.x[60:].tolist()
    assert (
        "b.csv: columns with the expected names in another letter case are used: AGE for age"
        in caplog.text
    )
    assert csv(first, test=str(other)).x_test.tolist() == table.x[60:].tolist()
    (tmp_path / "c.json").write_text(
        build_shared_preprocessing(
            {"a": describe_table(first), "b": describe_table(other)}
        ).to_json()
    )
    assert read_local_dataset(other, columns=tmp_path / "c.json").x_train.numpy() == pytest.approx(
        table.x[60:]
    )


def test_clients_that_are_alike_get_no_line(saved, caplog):
    frame = BASE.assign(site=np.repeat([*"abc"], 20), sex=RNG.choice([*"fm"], 60))
    csv(saved(frame.assign(pain=RNG.integers(0, 4, 60))), "outcome", "site")
    assert caplog.messages == []


@pytest.mark.parametrize(
    ("cells", "positive", "classes"),
    [
        (["ill", "well"], "ill", ("well", "ill")),
        ([0, 1], 0, ("1", "0")),
        ([False, True], False, ("True", "False")),
    ],
)
def test_the_positive_class_is_the_second(saved, cells, positive, classes):
    path = saved(BASE.assign(outcome=cells * 30))
    table = read_table(path, positive=positive)
    assert (table.class_names, table.y[:2].tolist()) == (classes, [1, 0])
    assert (
        build_shared_preprocessing(
            {"a": describe_table(path, positive=str(positive))}
        ).target.classes
        == classes
    )


def test_a_positive_class_is_one_of_two(saved):
    with pytest.raises(ValueError, match="positive=sick must be one of two classes; outcome has"):
        read_table(saved(BASE), positive="sick")


def test_a_bad_cell_is_named_with_file_and_line(saved):
    saved(BASE, "h/a.csv")
    other = saved(BASE.assign(age=BASE.age.mask(BASE.index == 4, np.inf)), "h/b.csv")
    with pytest.raises(ValueError, match=r"b\.csv, line 6: the column age has inf"):
        csv(other.parent)
    saved(BASE.assign(age=BASE.age.astype(object).mask(BASE.index == 9, "old")), "h/b.csv")
    with pytest.raises(
        ValueError, match=r"b\.csv, line 11: the column age has 'old', which is not a number"
    ):
        csv(other.with_name("a.csv"), test=str(other))


def test_doubled_clients_and_files_are_named(saved, caplog):
    with pytest.raises(ValueError, match="the clients: Ost and ost seem to be the same name"):
        read_table(saved(BASE.assign(site=["Ost", "ost", "West"] * 20)), "outcome", "site")
    first, _ = saved(BASE, "h/a.csv"), saved(BASE, "h/b.csv")
    for read in (lambda: read_table(first.parent), lambda: csv(first, test=str(first))):
        caplog.clear()
        read()
        assert f"has the same rows as {first}" in caplog.text


def test_a_stored_reading_gives_the_same_where_files_differ_in_a_type(saved, tmp_path):
    saved(BASE.assign(dose=["5 mg", "10 mg"] * 30), "h/a.csv")
    folder = saved(BASE[::-1].assign(dose=["5 mg", "much"] * 30), "h/b.csv").parent
    first = csv(folder, "outcome")
    assert csv(folder, "outcome", stored=first.preparation.to_json()).x_train.equal(first.x_train)
