"""Codes for missing values are named, and count as missing wherever the preparation goes."""

import numpy as np
import pandas as pd
import pytest

from fedlocal.data import csv, on_nodes, read_table
from fedlocal.data.loaders.nodes.local_files import read_local_dataset
from fedlocal.data.tables.machines.joining import build_shared_preprocessing
from tests.support.data.descriptions import describe_table

RNG = np.random.default_rng(0)
CHOL = RNG.normal(240, 40, 200).round()


def patients(values, **more):
    return pd.DataFrame({"chol": values, **more, "label": np.arange(len(values)) % 2})


@pytest.mark.extended
@pytest.mark.parametrize(
    ("values", "code"),
    [
        *((CHOL, code) for code in (-999, 9999, 999.9, -1)),
        (RNG.integers(0, 12, 200), -1),
        (RNG.integers(0, 2, 200), 9),
        (RNG.normal(size=200), -99),
        (np.r_[CHOL, -998, -998], -999),
    ],
)
def test_a_repeated_value_far_outside_is_named(saved, caplog, values, code):
    read_table(saved(patients(np.r_[values, [code] * 7])))
    assert f"chol has {code} in 7 rows" in caplog.text
    assert f"'dataset.missing=[chol:{code}]'" in caplog.text


@pytest.mark.extended
@pytest.mark.parametrize(
    "values",
    [
        CHOL,
        RNG.integers(0, 1000, 5000),
        RNG.integers(18, 100, 500),
        RNG.integers(0, 10, 200),
        RNG.integers(-1, 2, 200),
        RNG.choice([-1, 1], 200),
        RNG.choice([0, 5, 10, 40], 200),
        RNG.poisson(0.7, 500),
        RNG.lognormal(0, 1.5, 500),
        RNG.exponential(900, 500).round() * RNG.integers(0, 2, 500),
        np.minimum(RNG.normal(95, 3, 500).round(), 99),
        np.maximum(RNG.normal(size=500), -1),
        np.r_[CHOL, [0] * 3800],
    ],
)
def test_ordinary_numbers_are_not(saved, caplog, values):
    read_table(saved(patients(values)))
    assert caplog.messages == []


@pytest.mark.extended
@pytest.mark.parametrize("given", [[-999], -999, ["chol:-999"], ["CHOL: -999.0"], {"ch*": [-999]}])
def test_a_code_is_an_empty_cell(saved, caplog, given):
    coded = read_table(saved(patients(np.r_[CHOL, -999, -999])), missing=given)
    empty = read_table(saved(patients(np.r_[CHOL, np.nan, np.nan])))
    assert coded.x.tolist() == empty.x.tolist() and caplog.messages == []
    assert coded.preparation.inputs(patients([-999])).tolist() == empty.x[-1:].tolist()


def test_a_code_of_one_column_leaves_others(saved):
    path = saved(patients([0, 200, 220, 240], pain=[0, 2, 0, 2]))
    table = read_table(path, missing=["chol:0"])
    assert table.x[:, 1].tolist() == [-1, 1, -1, 1] and table.x[0, 0] == 0
    with pytest.raises(ValueError, match="missing=chl: no such column"):
        read_table(path, missing=["chl:0"])


@pytest.mark.parametrize(
    ("cells", "code"),
    [(["1", "3", "2", "refused"], "refused"), (["1 kg", "3 kg", "2 kg", "-999"], -999)],
)
def test_numbers_that_a_code_made_text(saved, caplog, cells, code):
    table = read_table(saved(patients(cells * 3)), missing=[code])
    assert table.x[:4, 0] == pytest.approx([-(1.5**0.5), 1.5**0.5, 0, 0])
    assert caplog.messages == []


def test_rows_whose_target_is_a_code_are_named(saved):
    table = read_table(saved(patients(CHOL[:6]).assign(label=[0, 1, 9, 0, 1, 9])), missing=[9])
    assert (table.class_names, table.y.tolist()) == (("0", "1"), [0, 1, 0, 1])
    assert table.preparation.left_out == {"2 rows": "no label"}


def test_test_files_and_machines_have_the_codes(saved, tmp_path, caplog):
    path, other = saved(patients(np.r_[CHOL, -999])), saved(patients([-999, 9999]), "other.csv")
    median = (np.median(CHOL) - CHOL.mean()) / CHOL.std()
    assert csv(path, test=str(other), missing=[-999]).x_test[0, 0] == pytest.approx(median)
    (tmp_path / "columns.json").write_text(
        build_shared_preprocessing({"a": describe_table(path, missing=["-999"])}).to_json()
    )
    assert read_local_dataset(other).x_train[0, 0] == pytest.approx(median)
    assert "9999 to 9999 in" in caplog.text
    with pytest.raises(ValueError, match=r"computed without this dataset\.missing"):
        on_nodes(1, own=str(other), missing=[9999])


@pytest.mark.extended
@pytest.mark.parametrize(
    ("setting", "is_refused"),
    [
        ({"missing": ["chol:-999"]}, True),
        ({"units": ["weight: 1 lb = 0.4536 kg"]}, True),
        ({"group": "ward"}, True),
        ({"positive": "0"}, False),
        ({"indicators": True}, False),
    ],
    ids=str,
)
def test_a_setting_of_a_run_acts_as_in_describe_or_is_refused(saved, tmp_path, setting, is_refused):
    chol, weight = np.r_[CHOL[:180], [-999, np.nan] * 10], [f"{x:g} lb" for x in CHOL]
    path = saved(patients(chol, weight=weight, ward=np.arange(200) % 25))

    def load(described, given):
        (tmp_path / "columns.json").write_text(
            build_shared_preprocessing({"a": describe_table(path, **described)}).to_json()
        )
        data = on_nodes(1, own=str(path), **given)
        return data.x_train.tolist(), data.y_train.tolist()

    assert load(setting, setting) == load(setting, {})
    if is_refused:
        with pytest.raises(ValueError, match=f"describe the tables again with .* --{min(setting)}"):
            load({}, setting)
    else:
        assert load({}, setting) == load(setting, {}) != load({}, {})


def test_indicators_mark_missing_numbers(saved):
    path = saved(patients([200, None, 240, -9], age=[1, 2, 3, 5], sex=["f", None, "m", "f"]))
    table = read_table(path, indicators=True, missing=-9)
    assert table.feature_names == ["chol", "age", "sex=f", "sex=m", "sex missing", "chol missing"]
    assert table.x[:, -1].tolist() == [0, 1, 0, 1]
    assert table.x[:, :-1].tolist() == read_table(path, missing=-9).x.tolist()
    assert table.preparation.inputs(pd.read_csv(path)).tolist() == table.x.tolist()
    assert build_shared_preprocessing(
        {"a": describe_table(path, least=1)}, indicators=True
    ).marked == ("chol",)


def test_no_row_decides_on_the_indicators_of_public_knowledge(saved):
    known = {"columns": {"chol": [0, 400], "age": [0, 9]}, "target": {"label": [0, 1]}}
    table = read_table(saved(patients([200, None], age=[1, 2])), preparation=known, indicators=True)
    assert table.x[:, 2:].tolist() == [[0, 0], [1, 0]]


@pytest.mark.parametrize(
    ("trained", "tested", "warning"),
    [
        ([99], [99], None),
        ([], [70, 80, 95, 99, 99], None),
        ([], [99], "far from the training examples: chol has 99 in 1 rows"),
        ([], [99, 99], "far from all other values: chol has 99 in 2 rows"),
    ],
)
def test_a_code_in_a_test_file_is_named_if_new_and_isolated(
    saved, caplog, trained, tested, warning
):
    test = saved(patients(np.r_[CHOL[100:] / 6, tested]), "test.csv")
    csv(saved(patients(np.r_[CHOL[:100] / 6, trained])), test=str(test))
    assert len(caplog.messages) == bool(warning)
    assert all(warning in line for line in caplog.messages)


@pytest.mark.parametrize(
    "values",
    [
        np.r_[[0] * 140, [1] * 40, np.linspace(0.3, 0.98, 20)],
        np.r_[[1] * 20, np.linspace(0, 0.05, 180)],
        np.r_[[0] * 40, np.linspace(0.33, 4.5, 10), np.linspace(3.4, 3.6, 150)],
        np.r_[[7300] * 18, np.linspace(1, 3500, 182)],
        ["C1CCCCC1", "c1ccccc1"] * 10 + ["C" * k + "O" for k in range(180)],
    ],
    ids=["zero rate", "full rate", "none of an amount", "largest city", "unused texts"],
)
def test_a_sound_column_gets_no_warning(saved, caplog, values):
    csv(saved(patients(CHOL, other=values)))
    assert not caplog.messages
