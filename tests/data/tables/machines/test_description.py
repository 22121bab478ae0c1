"""Tables of a deployment: described without a row, joined, and read alike on all machines."""

import json

import numpy as np
import pandas as pd
import pytest
import torch

from fedlocal import accept
from fedlocal.data import on_nodes, read_table
from fedlocal.data.loaders.nodes.local_files import read_local_dataset
from fedlocal.data.tables.machines.agreement import (
    build_data_format_json,
    check_data_formats_match,
    warn_of_data_format_differences,
)
from fedlocal.data.tables.machines.description import read_table_statistics
from fedlocal.data.tables.machines.joining import build_shared_preprocessing
from fedlocal.data.tables.preparation import read_table_preprocessing
from fedlocal.flower.deploy import command
from fedlocal.migrations import FORMAT
from tests.support.data.descriptions import describe_table


def patients(rows, cities, seed):
    rng = np.random.default_rng(seed)
    return pd.DataFrame(
        {
            "id": 1000 + rng.permutation(9 * rows)[:rows],
            "age": rng.normal(50, 9, rows).round(1),
            "city": rng.choice(cities, rows),
            "smokes": rng.random(rows) < 0.4,
            "admitted": 1_506_816_000 + rng.integers(0, 999, rows),
            "dose": np.where(rng.random(rows) < 0.1, np.nan, rng.normal(2, 1, rows)),
            "outcome": rng.choice(["ill", "well"], rows),
        }
    )


@pytest.fixture
def hospitals(tmp_path):
    """Two tables with other orders, separators and categories, and columns.json beside both."""
    east, west = patients(80, ["Bern", "Chur"], 0), patients(50, ["Bern", "Genf"], 1)
    (tmp_path / "data").mkdir()
    files = [tmp_path / "data/east.csv", tmp_path / "data/west.TSV"]
    east.to_csv(files[0], index=False)
    west[west.columns[::-1]].to_csv(files[1], index=False, sep=";", decimal=",")
    told = {file.name: json.loads(json.dumps(describe_table(file, "outcome"))) for file in files}
    (tmp_path / "data/columns.json").write_text(build_shared_preprocessing(told).to_json())
    return files


@pytest.mark.extended
def test_machines_read_what_one_place_would(hospitals):
    folder = hospitals[0].parent
    (folder / "columns.json").rename(folder.parent / "columns.json")
    together = read_table(folder, "outcome")
    (folder.parent / "columns.json").rename(folder / "columns.json")
    found = [read_local_dataset(file) for file in hospitals]
    x = torch.cat([each.x_train for each in found]).numpy()
    # Only what stands for a missing number differs: no median is pooled.
    place = together.feature_names.index("dose")
    known = np.concatenate([pd.read_csv(hospitals[0])["dose"].notna(), np.ones(50, bool)])
    known[80:] = pd.read_csv(hospitals[1], sep=";", decimal=",")["dose"].notna()
    assert x[known] == pytest.approx(together.x[known], abs=1e-6)
    assert np.delete(x, place, 1) == pytest.approx(np.delete(together.x, place, 1), abs=1e-6)
    assert torch.cat([each.y_train for each in found]).tolist() == together.y.tolist()
    assert [each.preparation.feature_names for each in found] == [together.feature_names] * 2


def test_numbers_to_predict_are_scaled_by_all(tmp_path):
    tables = [pd.DataFrame({"a": range(k, 30), "cost": np.arange(k, 30) ** 1.5}) for k in (0, 9)]
    told = {}
    for k, table in enumerate(tables):
        table.sample(frac=1, random_state=0).to_csv(tmp_path / f"{k}.csv", index=False)
        told[str(k)] = describe_table(tmp_path / f"{k}.csv", keep=["a"])
    cost = pd.concat(tables)["cost"]
    target = build_shared_preprocessing(told).target
    assert (target.mean, target.scale) == pytest.approx((cost.mean(), cost.std(ddof=0)))


def test_a_description_names_no_person(tmp_path):
    rows = 40
    table = pd.DataFrame(
        {
            "ward": ["north"] * 30 + ["south"] * 8 + ["isolation"] * 2,
            "patient": ["Anna", "Ben"] * 20,
            "note": [f"came on day {i}" for i in range(rows)],
            "code": [f"P{i:03}" for i in range(rows)],
            "rare": [9999.5, 8888.5] + [None] * (rows - 2),
            "age": np.arange(rows) % 7,
            "label": ["no"] * 37 + ["HIV"] * 3,
        }
    )
    table.to_csv(tmp_path / "a.csv", index=False)
    found = describe_table(tmp_path / "a.csv")
    text = json.dumps(found)
    assert "north" in text and "south" in text
    for secret in ("isolation", "Anna", "came on", "P001", "9999.5", "8888.5", "HIV"):
        assert secret not in text
    assert found["left_out"].keys() == {"patient", "note", "code"}
    assert "HIV" in json.dumps(describe_table(tmp_path / "a.csv", least=1))
    assert "Anna" in json.dumps(describe_table(tmp_path / "a.csv", keep=["patient"]))
    with pytest.raises(
        ValueError, match="needs two classes, and the descriptions name no; --least"
    ):
        build_shared_preprocessing({"a.json": found})


def told(tmp_path, name, **columns):
    rows = {key: [values[i % len(values)] for i in range(20)] for key, values in columns.items()}
    pd.DataFrame(rows).to_csv(tmp_path / "t.csv", index=False)
    return {name: describe_table(tmp_path / "t.csv")}


@pytest.mark.parametrize(
    ("other", "reason"),
    [
        (
            {"ages": [1.5, 2, 7], "y": [0, 1]},
            "b: there is no column age (did you mean ages?), which a has; rename one, or leave it"
            " out with --drop 'age'",
        ),
        (
            {"age": ["old", "young"], "y": [0, 1]},
            "b: the column age has texts, and numbers in a; use the same format in both, or"
            " describe both tables with --drop",
        ),
        (
            {"age": [1.5, 2, 7], "label": [0, 1]},
            "b: the target is label, and y in a; describe both tables with the same --target",
        ),
        (
            {"age": [1.5, 2, 7], "y": [0.5, 1, 3.5]},
            "b: the column y has numbers, and classes in a; use the same format in both, or"
            " describe both tables with --drop",
        ),
    ],
)
def test_columns_that_differ_are_named(tmp_path, other, reason):
    first = told(tmp_path, "a", age=[3.5, 4, 9], y=[0, 1])
    with pytest.raises(ValueError) as error:
        build_shared_preprocessing(first | told(tmp_path, "b", **other))
    assert str(error.value) == reason


@pytest.mark.extended
@pytest.mark.parametrize(
    ("column", "other", "reason"),
    [
        ("y", ["Ill", "Well"], "the column y: Ill and ill seem to be the same name"),
        ("y", ["0", "1"], "b: the target y has 0, 1, and ill, well in a"),
        (
            "city",
            ["bern", "chur"],
            "the column city: Bern and bern seem to be the same name",
        ),
    ],
)
def test_one_thing_with_two_spellings_is_refused(tmp_path, column, other, reason):
    a = {"city": ["Bern", "Chur"] * 10, "y": ["ill", "well"] * 10, "size": [1.5, 2.0, 2.5, 9] * 5}
    found = {}
    for name, columns in (("a", a), ("b", a | {column: other * 10})):
        pd.DataFrame(columns).to_csv(tmp_path / f"{name}.csv", index=False)
        found[name] = describe_table(tmp_path / f"{name}.csv", "y")
    with pytest.raises(ValueError, match=reason):
        build_shared_preprocessing(found)


def test_one_value_here_and_another_there(tmp_path):
    parts = [
        told(tmp_path, "a", sex=["f"], dose=[0.1], site=["x"], y=[0]),
        told(tmp_path, "b", sex=["m"], dose=[0.3], site=["x"], y=[8, 9, 10]),
    ]
    joined = build_shared_preprocessing(parts[0] | parts[1])
    assert joined.feature_names == ["sex=f", "sex=m", "dose"]
    assert (joined.columns[1].mean, joined.columns[1].scale) == pytest.approx((0.2, 0.1))
    assert joined.target.classes == ("0", "8", "9", "10")
    assert joined.left_out == {"site": "one value"}


def test_files_that_are_taken_for_each_other(tmp_path, hospitals):
    (tmp_path / "a.json").write_text(json.dumps(describe_table(hospitals[0], "outcome")))
    with pytest.raises(ValueError, match=r"a\.json describes one table; join those of all"):
        read_table_preprocessing(tmp_path / "a.json")
    with pytest.raises(
        ValueError,
        match=r"columns\.json as .* \(it is already the result of joining descriptions\)",
    ):
        read_table_statistics(hospitals[0].parent / "columns.json")


@pytest.mark.extended
def test_what_the_table_of_a_machine_lacks_is_named(hospitals, caplog):
    table = pd.read_csv(hospitals[0])
    table.assign(city="Lugano", outcome=[None, *table["outcome"][1:]]).to_csv(hospitals[0])
    assert len(read_local_dataset(hospitals[0]).x_train) == 79
    assert caplog.messages == [
        f"{hospitals[0]}: 1 rows without outcome are left out",
        f"{hospitals[0]}: the column city has the unknown categories Lugano in 79 rows",
    ]
    table.drop(columns="age").to_csv(hospitals[0])
    with pytest.raises(ValueError, match=r"east\.csv: there is no column age"):
        read_local_dataset(hospitals[0])
    table.drop(columns="outcome").to_csv(hospitals[0])
    with pytest.raises(ValueError, match=r"no column outcome, which is the target"):
        read_local_dataset(hospitals[0])


def test_the_columns_tell_the_run_its_shape(hospitals, tmp_path):
    columns = str(hospitals[0].parent / "columns.json")
    for given in ({"columns": columns}, {"test": str(hospitals[1])}, {"own": str(hospitals[0])}):
        data = on_nodes(2, **given)
        assert (data.x_train.shape[1:], data.num_classes) == ((7,), 2)
        assert data.preparation.target.name == "outcome"
    (tmp_path / "data/columns.json").unlink()
    with pytest.raises(ValueError, match=r"there is no columns\.json next to .*east\.csv"):
        on_nodes(2, own=str(hospitals[0]))
    with pytest.raises(ValueError, match=r"give dataset\.columns, or dataset\.input_shape"):
        on_nodes(2)


def read_as(path, text, **options):
    path.write_text(text)
    return build_data_format_json(read_local_dataset(path, **options).preparation)


@pytest.mark.extended
def test_machines_that_read_their_data_differently(tmp_path, hospitals, caplog):
    shared = build_data_format_json(read_local_dataset(hospitals[0]).preparation)
    here = tmp_path / "a.csv"
    plain = read_as(here, "age,weight,y\n1,2,0\n2,3,1\n")
    check_data_formats_match({"a": plain, "b": "", "c": plain})
    check_data_formats_match(
        {"a": shared, "b": build_data_format_json(read_local_dataset(hospitals[1]).preparation)}
    )
    named = read_as(here, "age,weight,y\n1,2,cat\n2,3,dog\n")
    check_data_formats_match({"a": named, "b": plain})
    warn_of_data_format_differences({"a": named, "b": plain})
    assert caplog.messages == []
    turned = read_as(here, "weight,age,y\n1,2,0\n2,3,1\n")
    others = read_as(here, "age,weight,y\n1,2,emu\n2,3,dog\n")
    for other, reason in {
        turned: "a has the columns age, weight, and b has weight, age; `fedlocal-deploy describe`",
        others: "class 0 is 'cat' in a, but 'dog' in b; .* list all classes in classes.txt",
        shared: (
            "a and b preprocess their tables with different statistics; each needs the same columns"
        ),
    }.items():
        with pytest.raises(ValueError, match=reason):
            check_data_formats_match({"a": named, "b": other})
    renamed = {"a": plain, "b": read_as(here, "Alter,Gewicht,y\n1,2,0\n2,3,1\n")}
    with pytest.raises(ValueError, match="the columns are matched by position"):
        check_data_formats_match(renamed)


def test_with_groups_few_patients_are_not_named_by_their_many_rows(saved):
    table = pd.DataFrame({"who": np.arange(72) // 6, "age": np.arange(72) % 7, "y": [0, 1] * 36})
    table["diagnosis"] = np.where(table.who == 0, "Fabry", "common")
    table["load"] = np.where(table.who == 1, 48213.5, np.nan)
    assert "Fabry" in json.dumps(describe_table(saved(table)))
    text = json.dumps(describe_table(saved(table), group="who"))
    assert "common" in text and "Fabry" not in text and "48213" not in text


def test_what_one_machine_says_holds_in_any_letter_case(saved, tmp_path):
    a = pd.DataFrame({"chol": [200, 240] * 5, "size": ["2 kg", "4 kg"] * 5, "y": [0, 1] * 5})
    b = pd.DataFrame({"CHOL": [200, 240] * 4 + [0, 0], "SIZE": ["4 lb", "8 lb"] * 5, "Y": a.y})
    first, other = saved(a, "a.csv"), saved(b, "b.csv")
    told = describe_table(other, missing=["chol:0"], units=["size: 1 lb = 0.5 kg"])
    with accept("missing_codes"):
        shared = build_shared_preprocessing({"a": describe_table(first), "b": told})
    (tmp_path / "columns.json").write_text(shared.to_json())
    assert read_local_dataset(other).x_train[-3:].tolist() == [[1, 1], [0, -1], [0, 1]]
    saved(b.assign(SIZE=[*b.SIZE[:-1], "lost"]), "b.csv")
    with pytest.raises(
        ValueError, match="line 11: the column size has 'lost', which is not a number"
    ):
        read_local_dataset(other)


def test_a_rare_class_and_a_doubled_description_are_named(saved, caplog):
    table = pd.DataFrame({"x": np.arange(22) % 7, "y": ["a", "b"] * 10 + ["c"] * 2})
    told = describe_table(saved(table))
    with pytest.raises(ValueError, match="one and two are the same"):
        build_shared_preprocessing({"one": told, "two": told})
    build_shared_preprocessing({"one": told})
    assert "one has a class with too few rows" in caplog.text


def test_a_description_of_format_3_is_joined_like_a_new_one(saved, tmp_path):
    new = describe_table(saved(pd.DataFrame({"age": np.arange(40) % 7, "y": [0, 1] * 20})))
    added = "notation", "group", "groups", "positive", "indicators"
    stored = {key: value for key, value in new.items() if key not in added}
    file = tmp_path / "a.json"
    file.write_text(json.dumps(stored | {"format": 3}))
    found = build_shared_preprocessing({"a": read_table_statistics(file)})
    assert found == build_shared_preprocessing({"a": new})
    file.write_text(json.dumps(stored | {"format": FORMAT + 1}))
    with pytest.raises(ValueError, match="was written by a later version"):
        read_table_statistics(file)


def test_a_pattern_of_columns_needs_the_shape_of_the_inputs(tmp_path):
    public = {"target": {"y": ["0", "1"]}, "columns": {"lab*": [0, 9]}}
    (tmp_path / "public.json").write_text(json.dumps(public))
    (tmp_path / "a.csv").write_text("lab_a,lab_b,y\n" + "1,2,0\n3,4,1\n" * 5)
    shared = {"preparation": str(tmp_path / "public.json")}
    with pytest.raises(ValueError, match=r"cannot count the columns of the pattern lab\*"):
        on_nodes(1, **shared)
    site = on_nodes(1, [2], 2, own=str(tmp_path / "a.csv"), **shared)
    assert site.x_train.shape[1:] == (2,)


def test_describe_accepts_a_deviation_by_its_flag(saved, capsys):
    table = saved(pd.DataFrame({"x": np.arange(20) % 7, "y": ["Cat", "cat"] * 10}))
    arguments = ["describe", str(table), "--target", "y"]
    with pytest.raises(SystemExit, match="2"):
        command.main(arguments)
    assert "add --accept similar_names" in capsys.readouterr().err
    with pytest.raises(SystemExit, match="0"):
        command.main([*arguments, "--accept", "similar_names"])
    assert '"Cat"' in capsys.readouterr().out
