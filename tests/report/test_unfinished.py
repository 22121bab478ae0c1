"""An unfinished run opens: reports show its rounds so far, and `predict` uses its checkpoint."""

import csv
import shutil
from pathlib import Path

import pandas as pd
import pytest

import fedlocal
from fedlocal.report.command import main as report
from fedlocal.report.runs import read_all_runs
from tests.released.stored import write_files
from tests.support.choices import sample
from tests.support.large_cohorts import as_if_large
from tests.support.released import find_stored, list_stored
from tests.support.report.folders import cells
from tests.support.report.stopped_runs import (
    PATIENTS,
    ROWS,
    stopped,  # noqa: F401
)

pytestmark = pytest.mark.extended

STORED = [
    name.removesuffix("/origin.json")
    for name in list_stored("folders/**/origin.json")
    if not find_stored(name).with_name("summary.json").exists()
]
# The oldest run, and the kinds of run whose reports differ.
REPORTED = [
    "3f2cf00/folders/interrupted",
    "05d290d/folders/table/interrupted",
    "409c62e/folders/baselines/1",
    "5e9bdec/folders/private/early",
    "5e9bdec/folders/private/nodes",
    "5e9bdec/folders/unfinished/tokens",
    "78d0e80/folders/unfinished/method_own_models",
    "ffc7e1d/folders/interrupted",
]


def rows(path: Path) -> list[dict[str, str]]:
    with path.open(newline="") as file:
        return [*csv.DictReader(file)]


@pytest.fixture
def stop_sweep(stopped, here):  # noqa: F811
    """Run a sweep whose runs with seed 0 stay unfinished, and return its folder."""

    def run(*given: str) -> Path:
        stopped("-m", "model=logistic", "K=2", "H=2", *given, "hydra.sweep.dir=sweep")
        return here / "sweep"

    return run


def test_unfinished_runs_are_marked_and_kept_apart(stop_sweep, capsys):
    sweep = stop_sweep("strategy=local_sgd,scaffold", "seed=0,1,2")
    table = sweep / "table.md"
    report([str(sweep), "--compare", "strategy", "--table", str(table), "--html"])
    assert "unfinished, and shown up to" in capsys.readouterr().err
    groups = [(one["unfinished"], one["seeds"], one["round"]) for one in rows(sweep / "groups.csv")]
    assert groups == [("round 3", "0", "3"), ("", "1 2", "6")] * 2
    so_far = rows(sweep / "0/metrics.csv")[-1]["test_accuracy"]
    assert rows(sweep / "summary.csv")[0]["test_accuracy"] == so_far
    assert [row["pairs"] for row in rows(sweep / "comparison.csv")] == ["2"]
    marked = [row for row in cells(table) if "round 3" in row]
    assert len(marked) == 2 and "**" not in str(marked)
    assert "unfinished = round 3" in (sweep / "report.html").read_text()
    report([str(sweep), "--best", "strategy", "--by", "train_loss"])
    assert [row["seeds"] for row in rows(sweep / "groups.csv")] == ["1 2"]


def test_a_row_that_a_kill_has_cut_is_left_out_and_the_run_resumes(stop_sweep, cli):
    sweep = stop_sweep("strategy=local_sgd,scaffold", "seed=0,1")
    metrics = sweep / "0/metrics.csv"
    metrics.write_bytes(metrics.read_bytes()[:-9])
    report([str(sweep / "0")])
    assert [row["unfinished"] for row in rows(sweep / "0/summary.csv")] == ["round 2"]
    assert cli("resume=sweep").code == 0
    assert [row["seeds"] for row in rows(sweep / "groups.csv")] == ["0 1"] * 2


def test_the_cost_of_a_choice_counts_unfinished_private_runs(stop_sweep, here):
    stop_sweep("privacy=client", "seed=0,1")
    report(["sweep"])
    spent = sum(float(rows(here / f"sweep/{run}/metrics.csv")[-1]["epsilon"]) for run in "01")
    assert f"an epsilon of {spent:.3g} " in (here / "sweep/summary.md").read_text()


@pytest.mark.parametrize("name", sample(STORED, 200, keep=REPORTED))
def test_an_interrupted_run_of_a_release_is_reported(cli, here, name):
    run = find_stored(name)
    report([str(run), "--out", "report"])
    (shown,), last = rows(here / "report/summary.csv"), rows(run / "metrics.csv")[-1]
    assert shown["unfinished"] == f"round {last['round']}"
    assert shown["uplink_bytes"] == last["uplink_bytes"]


@pytest.mark.parametrize(
    ("method", "client"),
    [
        pytest.param("strategy=fedavg", None, marks=pytest.mark.slow),
        ("strategy=d_psgd", None),
        pytest.param("strategy=ditto", "Ost", marks=pytest.mark.slow),
        ("strategy=per_fedavg", 1),
        ("strategy=ifca", 2),
        ("strategy=fedavg model.personal=['*bias']", 0),
        ("strategy=hierarchical_fedavg strategy.regions=[0,1,1] strategy.global_every=3", None),
    ],
)
def test_predict_takes_the_last_checkpoint(stopped, cli, here, method, client):  # noqa: F811
    write_files(here / "files")
    given = *PATIENTS, *method.split()
    # The server of a large run with regions stores `SharedRows`.
    with as_if_large():
        stopped(*given, "hydra.run.dir=stopped")
        assert cli(*given, "rounds=3", "hydra.run.dir=short").code == 0
    answers = fedlocal.predict("stopped", ROWS, client)
    pd.testing.assert_frame_equal(answers, fedlocal.predict("short", ROWS, client))


@pytest.mark.parametrize(
    ("given", "client"),
    [
        ("strategy=scaffold loss=bce", None),
        pytest.param("strategy=ditto", 1, marks=pytest.mark.slow),
        ("strategy=d_psgd dataset.target=pressure dataset.task=numbers lr=0.01", None),
        ("privacy=client privacy.clip=adaptive", None),
        ("strategy=fedavg attack=sign_flip attack.share=0.34", None),
        ("strategy=per_fedavg", None),
    ],
)
def test_predict_needs_no_training_data(stopped, here, given, client):  # noqa: F811
    write_files(here / "files")
    stopped(*PATIENTS, *given.split(), "hydra.run.dir=run")
    new = pd.read_csv(ROWS)
    answers = fedlocal.predict("run", new, client)
    new.assign(age=new.age + 9).to_csv(ROWS, index=False)
    pd.testing.assert_frame_equal(fedlocal.predict("run", new, client), answers)
    Path(ROWS).unlink()
    pd.testing.assert_frame_equal(fedlocal.predict("run", new, client), answers)


def test_a_method_predicts_without_training_data(cli, here):
    write_files(here / "files")
    given = "strategy=fedlocal.Method", "rounds=2", "checkpoint.keep=true", "hydra.run.dir=run"
    assert cli(*PATIENTS, *given).code == 0
    new = pd.read_csv(ROWS)
    answers = fedlocal.predict("run", new)
    for name in (ROWS, "run/summary.json", "run/model.safetensors"):
        Path(name).unlink()
    pd.testing.assert_frame_equal(fedlocal.predict("run", new), answers)


@pytest.mark.parametrize(
    "method", ["per_fedavg", pytest.param("ifca", marks=pytest.mark.slow), "fedala"]
)
def test_models_that_depend_on_the_examples_need_them(stopped, here, monkeypatch, method):  # noqa: F811
    write_files(here / "files")
    stopped(*PATIENTS, f"strategy={method}", "hydra.run.dir=run")
    new = pd.read_csv(ROWS)
    answers = fedlocal.predict("run", new, 0)
    monkeypatch.chdir("run")
    pd.testing.assert_frame_equal(fedlocal.predict(".", new, 0), answers)
    new.assign(pressure=new.pressure + 1).to_csv(here / ROWS, index=False)
    with pytest.raises(ValueError, match=r"needs its training data: .*patients.csv has changed"):
        fedlocal.predict(".", new, 0)
    shutil.rmtree("checkpoint")
    with pytest.raises(ValueError, match="unfinished run without a checkpoint"):
        fedlocal.predict(".", new, 0)


def test_an_unfinished_run_has_the_metrics_of_its_method(stop_sweep, here):
    stop_sweep("strategy=local_only,fedavg", "evaluate.clients=true", "seed=0,1")
    report(["sweep"])
    shown = [bool(row["test_accuracy"]) for row in rows(here / "sweep/summary.csv")]
    assert shown == [False, False, True, True]


@pytest.mark.parametrize(
    "name",
    sample(
        [name for name in STORED if "/table/" in name],
        8,
        keep=["05d290d/folders/table/interrupted"],
    ),
)
def test_an_interrupted_run_of_a_release_predicts(cli, here, name):
    run = find_stored(name)
    write_files(here / "files")
    answers = fedlocal.predict(run, ROWS, client="Ost")
    shutil.copytree(run, here / "ended")
    assert cli("resume=ended", f"rounds={len(rows(run / 'metrics.csv'))}").code == 0
    pd.testing.assert_frame_equal(answers, fedlocal.predict("ended", ROWS, client="Ost"))


def test_without_stored_names_and_training_data_a_client_is_a_position(stopped, here, capsys):  # noqa: F811
    write_files(here / "files")
    stopped(*PATIENTS, "strategy=ditto", "hydra.run.dir=run")
    new = pd.read_csv(ROWS)
    fedlocal.predict("run", new, 1)
    assert "position" not in capsys.readouterr().out
    Path(ROWS).unlink()
    Path("run/client_names.json").unlink()
    fedlocal.predict("run", new, 1)
    assert "a position from 0, not a value of the column hospital" in capsys.readouterr().out


@pytest.mark.parametrize("fold", [0, 2])
def test_an_unfinished_run_keeps_its_fold(stopped, here, fold):  # noqa: F811
    write_files(here / "files")
    stopped(*PATIENTS, "dataset.folds=3", f"dataset.fold={fold}", "hydra.run.dir=run")
    (run,), _ = read_all_runs([here / "run"])
    assert run.summary["cross_validation"] == {"fold": fold}
