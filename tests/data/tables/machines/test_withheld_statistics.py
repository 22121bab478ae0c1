"""A description does not show the few rows that differ from a column's most common value."""

import numpy as np
import pandas as pd
import pytest

from fedlocal import accept
from fedlocal.data.tables.machines.description import describe_disclosed_statistics
from fedlocal.data.tables.machines.joining import build_shared_preprocessing
from tests.support.data.descriptions import describe_table


@pytest.fixture
def tell(tmp_path):
    def describe_column(common, rare=(), target="y", **options):
        age = np.random.default_rng(0).normal(50, 9, 60)
        dose = [*rare, *[common] * (60 - len(rare))]
        table = pd.DataFrame({"age": age, "dose": dose, "y": ["ill", "well"] * 30})
        table.assign(ward=np.arange(60).clip(39)).to_csv(tmp_path / "a.csv", index=False)
        return describe_table(tmp_path / "a.csv", target, **options)

    return describe_column


@pytest.mark.extended
@pytest.mark.parametrize(
    ("common", "rare", "options"),
    [
        (0, [87.5], {}),
        (0, [1] * 4, {}),
        (False, [True], {}),
        (None, [87.5, 3], {}),
        (1, [None, 2], {}),
        ("2020-01-01", ["2021-03-04"], {}),
        ("none", ["high"], {"target": "dose"}),
        # One patient has most of the rows.
        (0, [87.5] * 40, {"group": "ward"}),
    ],
)
def test_few_rows_leave_no_trace(tell, common, rare, options):
    told = tell(common, rare, **options)
    assert told == tell(common, **options)
    assert any(
        "statistics withheld" in line and "dose" in line
        for line in describe_disclosed_statistics(told)
    )


def test_a_numeric_target_hides_its_few_rows(tell):
    assert tell(0.5, [87.5], "dose", task="numbers") == tell(0.5, [1, 2], "dose", task="numbers")


@pytest.mark.parametrize("least", [1, 5])
def test_enough_rows_have_exact_statistics(tell, least):
    assert tell(0, [60] * least, least=least)["columns"][1]["mean"] == least


def test_the_merge_counts_the_common_value(tell, caplog):
    dose = build_shared_preprocessing({"a": tell(0, [87.5]), "b": tell(0, [4] * 30)}).columns[1]
    assert (vars(dose)["mean"], vars(dose)["scale"]) == pytest.approx((1, 3**0.5))
    assert "statistics are withheld for dose (a)" in caplog.text


def test_an_input_that_all_withhold_is_left_out(tell, caplog):
    with accept("copies"):
        shared = build_shared_preprocessing({"a": tell(0, [87.5]), "b": tell(0, [3])})
    assert "dose" in shared.left_out
    assert "withheld for dose (a, b)" in caplog.text


@pytest.mark.parametrize("least", [5, 60])
def test_a_target_that_all_withhold_is_refused(tell, least):
    with pytest.raises(ValueError, match=r"target dose cannot be scaled.*smaller --least"):
        build_shared_preprocessing({"a": tell(0, [87.5], "dose", task="numbers", least=least)})
