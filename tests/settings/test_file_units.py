"""MAE and MSE in the units of a table's file, against scikit-learn on the predictions."""

import pandas as pd
import pytest
from sklearn.metrics import mean_absolute_error, mean_squared_error

import fedlocal
from fedlocal import read_runs
from fedlocal.builders import run
from fedlocal.migrations.results import fill_errors_in_file_units
from fedlocal.report.analysis.metrics import find_standardized_columns
from fedlocal.report.report import ReportOptions, build_report
from fedlocal.report.tabular.results import build_paper_tables
from tests.support.prices import PRICES, write_prices
from tests.support.report.tables import read_texts

RUN = f"{PRICES} dataset.client=city metrics=[mae,mse] evaluate.clients=true runtime=loop".split()


@pytest.fixture
def tables(here):
    return write_prices(here / "train.csv", 60), write_prices(here / "test.csv", 20)


@pytest.mark.extended
@pytest.mark.parametrize("strategy", ["fedavg", "fedlocal.Method"])
def test_errors_are_those_of_the_predictions(cli, tables, strategy):
    train, test = tables
    outcome = cli(*RUN, f"strategy={strategy}", "rounds=1", "hydra.run.dir=run")
    assert "test mae (standardized)" in outcome.out and "test mae_file_units" in outcome.out
    test["found"] = fedlocal.predict("run", "test.csv").price.to_numpy()
    row = pd.read_csv("run/metrics.csv").iloc[-1]
    clients = pd.read_csv("run/clients.csv")
    for name, score, power in (("mae", mean_absolute_error, 1), ("mse", mean_squared_error, 2)):
        whole = score(test.price, test.found)
        each = [score(city.price, city.found) for _, city in test.groupby("city")]
        assert row[f"test_{name}_file_units"] == pytest.approx(whole)
        assert row[f"test_{name}"] == pytest.approx(whole / train.price.std(ddof=0) ** power)
        assert clients[f"{name}_file_units"].tolist() == pytest.approx(each)
        assert row[f"client_{name}_file_units_max"] == pytest.approx(max(each))


@pytest.mark.extended
def test_runs_without_the_columns_resume_and_are_reported(cli, summary, here, tables, monkeypatch):
    summary(*RUN, "rounds=2", name="new")
    with monkeypatch.context() as patch:
        patch.setattr(run, "add_errors_in_file_units", lambda metrics, _: metrics)
        summary(*RUN, "rounds=1", "checkpoint.keep=true", name="old")
    [new] = read_runs([here / "new"])
    expected = pd.DataFrame(new.history).filter(like="file_units")
    for rounds in (1, 2):
        if rounds == 2:
            assert cli("resume=old", "rounds=2").code == 0
        report = build_report(read_runs([here / "old"]), ReportOptions())
        found = pd.DataFrame(report.runs[0].history)[expected.columns]
        assert found.to_numpy() == pytest.approx(expected[:rounds].to_numpy(), rel=1e-12)
        assert "test mae (file units)" in read_texts(build_paper_tables(report).results)
        assert "client_mse_p90" in report.figure_options.names.standardized


@pytest.mark.parametrize(("last", "filled"), [(2.0, 30.0), (20.0, None)])
def test_an_error_that_a_method_has_converted_is_left_alone(tmp_path, last, filled):
    (tmp_path / "preparation.json").write_text('{"target": {"scale": 10}}')
    metrics = {"mae": {"_target_": "fedlocal.MeanAbsoluteError"}}
    config = {"strategy": {"_target_": "mine.Mine"}, "metrics": metrics}
    rows = [{"test_mae": 3.0}, {"test_mae": last, "test_mae_file_units": 20.0}]
    history, _ = fill_errors_in_file_units(tmp_path, rows, {"config": config})
    assert history[0].get("test_mae_file_units") == filled
    assert bool(find_standardized_columns(rows[1:])) == bool(filled)


def test_a_column_is_standardized_only_if_it_is_so_in_all_runs():
    table = {"test_mae": 1.0, "test_mae_file_units": 5.0, "test_r2": 0.5}
    assert find_standardized_columns([table, {"test_r2": 0.1}]) == {"test_mae"}
    assert not find_standardized_columns([table, {"test_mae": 7.0}])
