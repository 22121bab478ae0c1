"""Tables as examples: target, inputs, what is left out, and values by the training examples."""

import json

import numpy as np
import pandas as pd
import pytest
from sklearn.datasets import load_breast_cancer
from sklearn.linear_model import LogisticRegression

from fedlocal.builders.run import build
from fedlocal.data import csv, read_table
from fedlocal.data.tables.preparation import Preparation
from fedlocal.rounds.progress import initial_progress
from fedlocal.runs.trainers import run_to_completion
from fedlocal.settings.compose import compose
from fedlocal.settings.errors import ConfigError


@pytest.fixture
def written(tmp_path):
    def write(text, name="table.csv"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
        return tmp_path / name

    return write


PATIENTS = """\
id,age,sex,city,smokes,outcome
71,50,m,Bern,True,ill
12,,f,Genf,False,well
35,40,m,,True,ill
99,60,f,Bern,False,well
"""


def test_what_a_column_becomes(written):
    table = read_table(written(PATIENTS))
    names = ["age", "sex=f", "sex=m", "city=Bern", "city=Genf", "city missing", "smokes"]
    assert table.feature_names == names
    assert table.class_names == ("ill", "well")
    assert table.y.tolist() == [0, 1, 0, 1]
    # The median of 40, 50 and 60 is their mean.
    scale = np.std([40, 50, 60])
    assert table.x[:, 0] == pytest.approx([0, 0, -10 / scale, 10 / scale])
    assert table.x[:, 1:].tolist() == [
        [0, 1, 1, 0, 0, 1],
        [1, 0, 0, 1, 0, 0],
        [0, 1, 0, 0, 1, 1],
        [1, 0, 1, 0, 0, 0],
    ]
    assert table.preparation.lines() == [
        "table.csv: the target outcome is one of 2 classes (ill, well); 7 inputs from 4 columns",
        "left out: id (has a different value in each row)",
        "missing values filled by the median: age (1)",
        "categories encoded: sex (2), city (3)",
    ]


def test_a_stored_preparation_is_the_same(written):
    made = read_table(written(PATIENTS)).preparation
    assert Preparation.from_json(json.loads(made.to_json())) == made


def test_only_training_examples_are_fitted(written):
    rows = "".join(f"{x},{x % 2}\n" for x in (3, 8, 1, 6, 5, 2, 7, 4))
    test = written("label,size\n0,1000\n1,\n", "test.csv")
    data = csv(written("size,label\n" + rows), test=str(test))
    values = np.array([3, 8, 1, 6, 5, 2, 7, 4])
    assert data.x_train[:, 0].numpy() == pytest.approx((values - 4.5) / values.std(), abs=1e-6)
    assert data.x_test[:, 0].numpy() == pytest.approx([995.5 / values.std(), 0], abs=1e-4)


@pytest.mark.parametrize(
    ("column", "reason"),
    [
        ([6, 6, 6, 6, 6, 6], "one value"),
        (["a b", "c", "d", "e", "f", "g"], "has a different text in each row"),
    ],
)
def test_columns_without_a_use_are_named(written, column, reason):
    frame = pd.DataFrame({"what": column, "size": [2, 7, 1, 8, 2, 8], "label": [0, 1] * 3})
    table = read_table(written(frame.to_csv(index=False)))
    assert table.feature_names == ["size"]
    assert table.preparation.left_out == {"what": reason}


@pytest.mark.extended
@pytest.mark.parametrize("rows", [7, 30_000, 30_001])
def test_scales_are_those_of_numpy(written, rows):
    """Also where every third row, of which a sample consists, is unlike the others."""
    rng, row = np.random.default_rng(0), np.arange(rows)
    columns = {"a": rng.normal(size=rows), "b": row % 3 * rng.random(rows), "c": row * row % 5}
    path = written(pd.DataFrame(columns).round(6).assign(y=row % 2).to_csv(index=False))
    frame = pd.read_csv(path)
    for found in read_table(path).preparation.columns:
        values = frame[found.name].to_numpy(float)
        assert (found.fill, found.mean, found.scale) == (
            np.median(values),
            values.mean(),
            values.std(),
        )


def test_large_numbers_stay_apart(written):
    times = 1_700_000_000 + np.array([0, 3, 1, 7, 2, 9])
    frame = pd.DataFrame({"time": times, "label": [0, 1] * 3})
    assert len(np.unique(read_table(written(frame.to_csv(index=False))).x)) == 6


def test_files_of_a_folder_are_clients_by_column_names(written):
    written("age,weight,label\n50,80,1\n40,60,0\n", "hospitals/Ost.csv")
    folder = written("weight,label,age\n70,1,30\n90,0,20\n", "hospitals/West.csv").parent
    table = read_table(folder)
    assert table.client_names == ("Ost", "West")
    assert [y.tolist() for _, y in table.clients] == [[1, 0], [1, 0]]
    assert np.argsort(table.x[:, 0]).tolist() == [3, 2, 1, 0]


def test_files_may_differ_in_the_type_of_a_column(written):
    written("a,b,label\nTrue,1,x\nFalse,2,y\n", "folder/one.csv")
    folder = written("a,b,label\n1,two,x\n0.5,3,y\n", "folder/two.csv").parent
    with pytest.raises(
        ValueError, match=r"two\.csv: the column b has numbers, and 'two' in line 2"
    ):
        read_table(folder, task="classes")
    assert read_table(folder, task="classes", drop="b").feature_names == ["a"]


def test_a_class_that_is_not_known_is_refused(written):
    table = read_table(written(PATIENTS))
    with pytest.raises(ValueError, match=r"outcome has 'dead', and the classes are ill, well"):
        table.preparation.target.encode(pd.Series(["ill", "dead"]))


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"target": "outcom"}, r"no such column \(did you mean outcome\?\)"),
        ({"task": "numbers"}, "the column outcome has 'ill', which is not a number"),
        ({"drop": ["id", "age", "sex", "city", "smokes"]}, "a target and an input are needed"),
    ],
)
def test_refusals_name_the_column(written, options, reason):
    with pytest.raises(ValueError, match=reason):
        read_table(written(PATIENTS), **options)


def test_names_of_records_are_no_classes(written):
    path = written("size,author\n1,ann\n5,ben\n2,cleo\n")
    with pytest.raises(ValueError, match="each example has a different value in the column author"):
        read_table(path)
    assert read_table(path, task="classes").class_names == ("ann", "ben", "cleo")


def test_train_and_test_files_are_no_clients(written):
    written(PATIENTS, "folder/train.csv")
    folder = written(PATIENTS, "folder/test.csv").parent
    with pytest.raises(ValueError, match=r"test\.csv would be trained on; give single files"):
        read_table(folder)


def test_files_that_end_in_different_columns_leave_the_target_open(written):
    written("age,sex,outcome\n1,m,ill\n2,f,well\n", "folder/a.csv")
    folder = written("outcome,age,sex\nill,1,m\nwell,3,f\n", "folder/b.csv").parent
    with pytest.raises(ValueError, match=r"different columns, .*; target=COLUMN says which"):
        read_table(folder)
    assert read_table(folder, target="outcome").class_names == ("ill", "well")


def test_names_of_records_are_left_out_or_named(written):
    rng = np.random.default_rng(0)
    codes, ages = rng.permutation(900)[:20], np.repeat(np.arange(10), 2)
    rows = "".join(f"{code},{age},{age % 2}\n" for code, age in zip(codes, ages, strict=True))
    numbered = read_table(written("Patienten-Nr,age,y\n" + rows))
    assert numbered.feature_names == ["age"]
    coded = read_table(written("code,age,y\n" + rows))
    assert coded.feature_names == ["code", "age"]
    assert "to drop if they are row identifiers: code" in coded.preparation.lines()[-1]


def test_records_with_several_rows_are_no_input(written, caplog):
    rows = "".join(f"{1000 + k // 2},ward {k % 3},{k % 7},{'mf'[k % 2]}\n" for k in range(60))
    text = f"patient_id,ward_id,stay,sex\n{rows}1000,ward 0,3,M\n"
    table = read_table(written(text), target="stay", drop="ward_id")
    assert table.preparation.left_out == {
        "ward_id": "listed in drop",
        "patient_id": "is the group column: its rows stay on one side of every split",
    }
    assert "the column sex: M and m seem to be the same name" in caplog.text
    # Few values are those of a place.
    assert "ward_id=ward 0" in read_table(written(text), target="stay").feature_names


def test_classes_that_are_whole_numbers_are_predicted_as_such(written):
    table = read_table(written("age,y\n40,3\n10,5\n70,3\n20,5\n"))
    answers = table.preparation.answers(np.array([[0.0, 1.0], [1.0, 0.0]]))
    assert answers["y"].tolist() == [5, 3]
    assert answers["y"].dtype == np.int64


@pytest.mark.extended
@pytest.mark.parametrize(
    "aside",
    [
        pytest.param("dataset.validation_fraction=0.25", marks=pytest.mark.slow),
        pytest.param("evaluate.clients=true", marks=pytest.mark.slow),
        "evaluate.clients=true dataset.validation_fraction=0.25",
        "evaluate.clients=true dataset.limit=60",
        "evaluate.clients=true dataset.client=owner partition=natural dataset.test=test.csv",
        pytest.param("dataset.limit=60", marks=pytest.mark.slow),
    ],
)
def test_examples_that_a_run_sets_aside_are_not_fitted(written, monkeypatch, aside):
    rng = np.random.default_rng(0)
    frame = pd.DataFrame(
        {
            "owner": rng.choice(["a", "b"], 200),
            "size": rng.normal(100, 20, 200).round(3),
            "kind": rng.choice([*"uvwxyz"], 200),
            "price": rng.exponential(900, 200).round(2),
        }
    )
    monkeypatch.chdir(written(frame.to_csv(index=False)).parent)
    written(frame[:30].to_csv(index=False), "test.csv")
    line = f"dataset=csv dataset.path=table.csv model=linear K=2 partition=iid rounds=1 {aside}"
    simulation = build(compose(line).cfg).simulation
    trained = simulation.clients.held
    x, y = simulation.clients.x[trained], simulation.clients.y[trained]
    assert len(x) < 200 * 0.81 or "test.csv" in aside
    for values in (x[:, -7], y):
        assert float(values.double().mean()) == pytest.approx(0, abs=1e-6)
        assert float(values.double().std(correction=0)) == pytest.approx(1, abs=1e-6)


def test_columns_that_only_test_examples_fill_are_no_inputs(written):
    """A category or a value that no client trains on has no input of its own."""
    rows = "".join(f"{k % 7},{'rare' if k == 3 else 'usual'},{k % 2}\n" for k in range(40))
    path = written("size,kind,label\n" + rows)
    whole = csv(path, test_fraction=0)
    assert whole.preparation.left_out == {}
    part = whole.unprepared.preprocess_splits(np.array([k for k in range(40) if k != 3]))
    assert part.preparation.left_out == {"kind": "one value"}


@pytest.mark.extended
def test_clients_are_tested_on_their_rows_of_a_test_file(written, caplog):
    path = written("size,shop,label\n" + "".join(f"{k % 7},{k % 3},{k % 2}\n" for k in range(60)))
    test = written("label,size,shop\n1,9,2\n0,8,0\n1,7,new\n0,6,2\n", "test.csv")
    line = f"dataset=csv dataset.path={path} dataset.client=shop dataset.test={test}"
    simulation = build(compose(f"{line} evaluate.clients=true").cfg).simulation
    assert [rows.tolist() for rows in simulation.client_test.rows] == [[1], [], [0, 3]]
    assert len(simulation.clients.x) == 60
    assert "1 rows belong to clients without training examples" in caplog.text
    assert "model: new" in caplog.text
    test.write_text("label,size\n1,9\n0,8\n")
    assert csv(path, client="shop", test=str(test)).test_client_ids is None


def test_a_folder_of_test_files_has_one_for_each_client(written):
    for name, sizes in {"train/a": "147", "train/b": "72", "test/b": "67", "test/a": "8"}.items():
        rows = "".join(f"{size},{k % 2}\n" for k, size in enumerate(sizes))
        folder = written("size,label\n" + rows, f"{name}.csv").parents[1]
    data = csv(folder / "train", test=str(folder / "test"))
    assert data.test_client_ids.tolist() == [0, 1, 1]
    assert len(data.x_train) == 5


@pytest.mark.parametrize("classes", [("ja", "Ja", "nein"), ("setosa", "setosa.", "virginica")])
def test_classes_that_seem_to_be_one_are_named(written, classes):
    rows = "".join(f"{k % 7},{classes[k % 3]}\n" for k in range(30))
    with pytest.raises(ValueError, match="seem to be the same name; use one spelling") as refused:
        read_table(written("size,label\n" + rows))
    assert classes[0] in str(refused.value) and classes[1] in str(refused.value)


@pytest.mark.extended
def test_clients_that_a_partition_does_not_take_are_told(written, caplog):
    rows = "".join(f"{k % 7},{'ab'[k % 2]},{k % 3}\n" for k in range(60))
    path = written("size,hospital,label\n" + rows)
    line = f"dataset=csv dataset.path={path} dataset.client=hospital"
    build(compose(f"{line} partition=iid K=2").cfg)
    assert "clients of dataset.client=hospital; to use them, set partition=natural" in caplog.text
    with pytest.raises(ConfigError, match="K=2 gives each id a client"):
        build(compose(f"{line} K=3").cfg)


def test_a_column_of_many_texts_is_an_input_if_it_is_kept(written):
    rows = "".join(f"{k % 7},shop {k % 150},{k % 2}\n" for k in range(300))
    path = written("size,shop,label\n" + rows)
    assert read_table(path).preparation.left_out == {"shop": "150 different texts"}
    assert len(read_table(path, keep=["shop"]).feature_names) == 151


def test_pictures_in_columns_keep_their_pixels_of_one_value(written):
    rows = "".join(f"{k % 3},0,{k % 5},0\n" for k in range(60))
    path = written("label,pixel0,pixel1,pixel2\n" + rows)
    assert read_table(path).feature_names == ["pixel1"]
    kept = read_table(path, keep=["pixel*"])
    assert kept.feature_names == ["pixel0", "pixel1", "pixel2"]
    assert kept.x[:, [0, 2]].any() == 0
    with pytest.raises(ValueError, match="no such column"):
        read_table(path, keep=["size*"])


def test_files_with_and_without_names_do_not_fit(written):
    written("1,7,0\n2,9,1\n3,8,1\n", "folder/a.csv")
    folder = written("age,size,label\n1,7,0\n2,9,1\n", "folder/b.csv").parent
    with pytest.raises(ValueError, match="all files need the same names"):
        read_table(folder)


@pytest.mark.extended
def test_a_logistic_regression_is_that_of_scikit_learn(written):
    frame = load_breast_cancer(as_frame=True).frame
    path = written(frame.to_csv(index=False))
    line = f"dataset=csv dataset.path={path} model=logistic rounds=40 evaluate.every=40"
    simulation = build(compose(f"{line} partition=iid device=cpu").cfg).simulation
    found = run_to_completion(simulation, initial_progress(simulation)).history[-1]["test_accuracy"]
    train, test = simulation.train, simulation.test
    assert len(test.y) == 114
    # Two of 114 examples.
    assert found == pytest.approx(LogisticRegression().fit(*train).score(*test), abs=0.02)
