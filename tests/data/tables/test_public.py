"""Tables that are prepared by public knowledge: no row changes the inputs of another one."""

import json

import numpy as np
import pandas as pd
import pytest

from fedlocal.builders.run import build
from fedlocal.data import csv, heart_disease, leaf, read_table, text, text_csv
from fedlocal.data.loaders.heart_disease import COLUMNS, HOSPITALS
from fedlocal.data.loaders.nodes.local_files import read_local_dataset
from fedlocal.data.tables.public import read_public_column_metadata
from fedlocal.rounds.progress import initial_progress
from fedlocal.runs.trainers import run_to_completion
from fedlocal.settings.compose import compose
from tests.support.data.frames import read_frame

KNOWN = {
    "columns": {
        "age": [0, 100],
        "sex": ["f", "m"],
        "grade": [1, 2, 3, None],
        "dose": ["10 mg", "20 mg"],
        "weight": {"mean": 70, "scale": 20, "fill": 60},
        "smokes": [False, True],
    },
    "target": {"outcome": ["well", "ill"]},
}


def patients(count=60, seed=0):
    rng = np.random.default_rng(seed)
    return pd.DataFrame(
        {
            "site": rng.choice(["a", "b", "c"], count),
            "age": rng.integers(20, 90, count).astype(object),
            "sex": rng.choice(["f", "m"], count),
            "grade": rng.integers(1, 4, count).astype(object),
            "dose": rng.choice(["10 mg", "20 mg"], count),
            "weight": rng.normal(70, 9, count).round(1).astype(object),
            "smokes": rng.choice(["true", "false"], count),
            "secret": rng.normal(size=count),
            "outcome": rng.choice(["ill", "well"], count),
        }
    )


@pytest.fixture
def known(tmp_path):
    (tmp_path / "public.json").write_text(json.dumps(KNOWN))
    return str(tmp_path / "public.json")


def test_what_columns_become(tmp_path, known, caplog):
    (tmp_path / "t.csv").write_text(
        "outcome,smokes,age,grade,sex,dose,weight,secret\n"
        "ill,true,75,1,m,10 mg,90,5\nwell,false,250,3,x,20 mg,50,7\nill,,,,f,10 mg,,8\n"
    )
    table = read_table(tmp_path / "t.csv", preparation=known)
    assert table.y.tolist() == [1, 0, 1]
    assert table.x.tolist() == [
        # age, sex f and m, grade 1, 2, 3 and missing, dose, weight, smokes
        [0.5, 0, 1, 1, 0, 0, 0, 1, 0, 1, 1],
        [1, 0, 0, 0, 0, 1, 0, 0, 1, -1, -1],
        [0, 1, 0, 0, 0, 0, 1, 1, 0, -0.5, 0],
    ]
    assert table.preparation.learnt == ()
    assert table.preparation.lines() == [
        "t.csv: the target outcome is one of 2 classes (well, ill); 11 inputs from 6 columns",
        f"left out: secret (not in {known})",
        "categories encoded: sex (2), grade (4), dose (2)",
        "ranges: age (0 to 100), smokes (0 to 1)",
    ]
    table_file = tmp_path / "t.csv"
    assert caplog.messages == [
        f"{table_file}: age is outside 0 to 100 in 1 rows, and is clipped, according to {known}",
        f"{table_file}: the column sex has the unknown categories x in 1 rows, according to"
        f" {known}",
        f'{table_file}: missing values filled: age by 50 (1), smokes by 0.5 (1); "fill" in'
        f" {known} sets the fill value",
    ]


def sets(path, known):
    """Return inputs and targets of the training and the test examples, and the stored file."""
    data = csv(path, client="site", target="outcome", preparation=known)
    assert data.learnt == ()
    parts = (data.x_train, data.y_train, data.x_test, data.y_test)
    return [part.numpy() for part in parts], data.preparation.to_json()


@pytest.mark.extended
def test_one_value_changes_the_inputs_of_its_row_alone(tmp_path, known):
    """Also one that would make text of a column of numbers, or whole numbers of fractions."""
    rng, before = np.random.default_rng(1), patients()
    before.to_csv(tmp_path / "t.csv", index=False)
    first, stored = sets(tmp_path / "t.csv", known)
    others = {
        "age": (1e9, None),
        "sex": ("x", 7),
        "grade": (2.5, "unknown"),
        "dose": (None, "none"),
        "weight": (-1e6, None),
        "secret": ("text",),
        "outcome": ("ill", "well"),
    }
    for column, values in others.items():
        for value in values:
            after, row = before.copy(), int(rng.integers(len(before)))
            after[column] = after[column].astype(object)
            after.loc[row, column] = value
            after.to_csv(tmp_path / "t.csv", index=False)
            second, again = sets(tmp_path / "t.csv", known)
            changed = [
                (a != b).reshape(len(a), -1).any(1).sum()
                for a, b in zip(first, second, strict=True)
            ]
            assert sum(changed) <= 1, (column, value)
            assert again == stored


@pytest.mark.extended
@pytest.mark.parametrize("aside", ["limit=40", "validation_fraction=0.25"])
def test_a_label_does_not_decide_who_else_is_trained_on(tmp_path, known, aside):
    before = patients()
    after, sets = before.copy(), []
    after.loc[7, "outcome"] = "ill" if before.outcome[7] == "well" else "well"
    line = f"dataset=csv dataset.path={tmp_path}/t.csv dataset.preparation={known} dataset.{aside}"
    for frame in (before, after):
        frame.to_csv(tmp_path / "t.csv", index=False)
        simulation = build(compose(f"{line} partition=iid K=2 device=cpu").cfg).simulation
        sets.append([simulation.clients.x, simulation.test.x, *(simulation.validation or ())])
    assert all((one == other).all() for one, other in zip(*sets, strict=True))


def moved(folder, before, after, settings):
    """Return a run, and by how many clipping norms its sum moves for each client."""
    models = []
    for frame in (before, after):
        frame.to_csv(folder / "t.csv", index=False)
        line = (
            f"dataset=csv dataset.path={folder}/t.csv dataset.client=site {settings} model=logistic"
            " H=1 rounds=1 batch_size=1000 lr=1 dtype=float64 device=cpu evaluate.every=2"
            " privacy.clip=0.01 privacy.noise=1 privacy.delta=0.01 privacy.seed=0"
        )
        simulation = build(compose(line).cfg).simulation
        models.append(
            run_to_completion(simulation, initial_progress(simulation)).state.server.anchor[0]
        )
    return simulation, float((models[0] - models[1]).norm()) / 0.01


@pytest.mark.extended
@pytest.mark.parametrize("privacy", ["client", "example"])
def test_the_sum_moves_by_no_more_than_the_account_allows(tmp_path, privacy):
    """Two clipping norms where one who is protected is replaced; rows of others are prepared."""
    rng = np.random.default_rng(0)
    before = pd.DataFrame({"site": np.arange(160) % 8, "age": rng.normal(60, 10, 160)})
    before["label"] = (before.age > 60) * 1
    after, rows = before.copy(), np.flatnonzero(before.site == 3)
    rows = rows if privacy == "client" else rows[:1]
    after.loc[rows, "age"], after.loc[rows, "label"] = 1e5, 1 - after.label[rows]
    (tmp_path / "p.json").write_text('{"columns": {"age": [0, 100]}, "target": {"label": [0, 1]}}')
    for known, private in ((f"dataset.preparation={tmp_path}/p.json", True), ("", False)):
        simulation, shift = moved(tmp_path, before, after, f"{known} privacy={privacy}")
        # The server takes the mean over clients, and a client that over its examples.
        shift *= 8 * (1 if privacy == "client" else simulation.clients.sizes[3])
        assert (0 < shift <= 2) == private


OUTCOME = {"outcome": ["well", "ill"]}
COLUMN = (
    'give the smallest and the largest value, [0, 100], or categories, ["f", "m"], or'
    ' {"mean": 50, "scale": 10}'
)


@pytest.mark.parametrize(
    ("columns", "target", "reason"),
    [
        ({}, OUTCOME, 'needs "columns": {"age": [0, 100], "sex": ["f", "m"]}'),
        (
            {"age": ["0", "100"]},
            OUTCOME,
            ', columns.age: ["0", "100"] are two texts; a range has no quotes, and two categories'
            ' are {"values": ["0", "100"]}',
        ),
        ({"age": [50]}, OUTCOME, f", columns.age: [50] is incomplete; {COLUMN}"),
        ({"age": "0-100"}, OUTCOME, f', columns.age: cannot read "0-100"; {COLUMN}'),
        ({"age": {"mean": 50}}, OUTCOME, f', columns.age: cannot read {{"mean": 50}}; {COLUMN}'),
        ({"age": {"mean": 5, "scale": 0}}, OUTCOME, ", columns.age: scale must be above 0, got 0"),
        ({"age": [9, 1]}, OUTCOME, ", columns.age: the smallest value comes first"),
        ({"sex": ["f", "f"]}, OUTCOME, ", columns.sex: names a value twice, got"),
        ({"age": []}, OUTCOME, ": describes none of the possible input columns"),
        ({"agee": [0, 1]}, OUTCOME, "there is no column agee (did you mean age?), which"),
        ({"age": [0, 1]}, {}, ": target must name one column, got none"),
        ({"age": [0, 1]}, {"outcome": []}, ", target.outcome: [] has fewer than two classes; giv"),
        ({"age": [0, 1]}, {"outcom": ["a", "b"]}, "no column outcom (did you mean outcome?), whic"),
        ({"age": [0, 1]}, {"outcome": ["ill", "dead"]}, "outcome has 'well', and the classes are"),
        ({"sex": [0, 1]}, OUTCOME, "the column sex has "),
    ],
)
def test_a_bad_file_is_named_with_key_and_fix(tmp_path, columns, target, reason):
    patients().to_csv(tmp_path / "t.csv", index=False)
    (tmp_path / "bad.json").write_text(json.dumps({"columns": columns, "target": target}))
    with pytest.raises(ValueError) as error:
        csv(tmp_path / "t.csv", preparation=str(tmp_path / "bad.json"))
    said = str(error.value)
    assert reason in said and "bad.json" in said and "\n" not in said


def test_more_bad_files(tmp_path):
    with pytest.raises(ValueError, match=r"no key colums \(did you mean columns\?\)"):
        read_public_column_metadata({"colums": {}, "columns": {"a": [0, 1]}})
    (tmp_path / "a.json").write_text('{"columns": {"age": [0, 9], "age": [1, 2]}}')
    with pytest.raises(ValueError, match=r"a\.json .*age appears twice"):
        read_public_column_metadata(tmp_path / "a.json")
    known = read_public_column_metadata(
        {"columns": {"a": [0, 1]}, "target": {"y": [0, 5]}}, "numbers"
    )
    assert (known.target.mean, known.target.scale) == (2.5, 2.5)
    with pytest.raises(ValueError, match=r"target\.y: .*, but you set task=classes"):
        read_public_column_metadata(
            {"columns": {"a": [0, 1]}, "target": {"y": {"low": 0, "high": 5}}}, "classes"
        )


def test_numbers_to_predict_are_scaled_and_not_clipped(tmp_path):
    (tmp_path / "t.csv").write_text("a,price\n1,50\n2,900\n3,100\n")
    known = '{"columns": {"a": [1, 3]}, "target": {"price": {"low": 0, "high": 200}}}'
    data = csv(tmp_path / "t.csv", test_fraction=0, preparation=known)
    assert data.y_train.flatten().tolist() == [-0.5, 8, 0]
    assert read_table(tmp_path / "t.csv", preparation=known).y.tolist() == [50, 900, 100]


def test_a_name_may_stand_for_several_columns(tmp_path):
    (tmp_path / "t.csv").write_text("pixel1,pixel2,size,label\n0,255,5,a\n51,0,6,b\n")
    known = {"columns": {"pixel*": [0, 255], "pixel2": [0, 510]}, "target": {"label": ["a", "b"]}}
    table = read_table(tmp_path / "t.csv", preparation=known)
    assert table.feature_names == ["pixel1", "pixel2"]
    assert table.x == pytest.approx(np.array([[-1, 0], [-0.6, -1]]))


@pytest.mark.extended
def test_the_preparation_of_other_rows(tmp_path, caplog):
    """That of the same table is no public knowledge, also where machines share it."""
    for seed, name in enumerate(("ours.csv", "theirs.csv")):
        patients(seed=seed).to_csv(tmp_path / name, index=False)
    theirs = read_table(tmp_path / "theirs.csv")
    (tmp_path / "p.json").write_text(theirs.preparation.to_json())
    table = read_table(tmp_path / "ours.csv", preparation=tmp_path / "p.json")
    assert table.preparation.learnt == ()
    right = theirs.preparation.inputs(read_frame(tmp_path / "ours.csv"))
    assert (table.x == right).all()
    assert caplog.messages == []
    again = csv(tmp_path / "theirs.csv", preparation=str(tmp_path / "p.json"))
    assert again.learnt == theirs.preparation.learnt != ()
    assert "p.json was derived from theirs.csv, so it is not public knowledge" in caplog.text
    machine = read_local_dataset(
        tmp_path / "theirs.csv", columns=read_public_column_metadata(tmp_path / "p.json")
    )
    assert machine.learnt == again.learnt


def test_hospitals(tmp_path):
    rows = "60,1,4,130,0,0,2,150,0,1.0,1,0,3,0\n50,0,3,?,300,?,0,100,1,0,2,1,?,2\n"
    for name in HOSPITALS:
        (tmp_path / f"processed.{name}.data").write_text(rows)
    spans = {"age": [20, 100], "trestbps": [80, 200], "chol": [100, 600], "thal": ["3", "6", "7"]}
    known = json.dumps({"columns": spans | {"fbs": [0, 1]}})
    data = heart_disease(tmp_path, test_fraction=0, preparation=known)
    assert data.learnt == () and {*spans} < {*COLUMNS}
    right = [[0, -1 / 6, 0, 1, 0, 0, -1], [-0.25, 0, -0.2, 0, 0, 0, 0]]
    assert data.x_train[:2].numpy() == pytest.approx(np.array(right), abs=1e-6)
    marked = heart_disease(tmp_path, test_fraction=0, preparation=known, indicators=True)
    assert marked.x_train[:2, 7:].sum(1).tolist() == [1, 3]


def test_words_and_characters_of_public_texts(tmp_path):
    (tmp_path / "t.csv").write_text("label,text\n1,a good day\n2,a bad day\n1,good\n2,bad\n")
    (tmp_path / "words.txt").write_text("night\nday\nbad\nday\n")
    known = str(tmp_path / "words.txt")
    data = text_csv(tmp_path / "t.csv", length=3, test_fraction=0, preparation=known)
    # After padding and unknown words: day, bad, night.
    assert data.x_train.tolist() == [[1, 1, 2], [1, 3, 2], [0, 0, 1], [0, 0, 3]]
    assert (data.learnt, data.num_tokens) == ((), 5)
    (tmp_path / "play.txt").write_text("abababab")
    given = {"sequence_length": 2, "stride": 1, "speakers": False}
    assert text(tmp_path / "play.txt", preparation=known, **given).num_classes == len(
        {*"nightdayb\n"}
    )
    (tmp_path / "train").mkdir()
    user = {"users": ["u"], "num_samples": [1], "user_data": {"u": {"x": ["nä"], "y": ["t"]}}}
    (tmp_path / "train/a.json").write_text(json.dumps(user))
    with pytest.raises(ValueError, match=r"1 characters that .*words\.txt does not have, .* 'ä'"):
        leaf(tmp_path, preparation=known)
    (tmp_path / "words.txt").write_text("nät")
    assert (leaf(tmp_path, preparation=known).num_tokens, leaf(tmp_path).learnt != ()) == (3, True)
