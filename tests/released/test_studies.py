"""Tuned sweeps, runs with a best round and sites' folders of a release open, and continue."""

import csv
import json
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

import fedlocal
from fedlocal import read_rows
from fedlocal.flower.deploy.machine_settings import load_node_settings
from fedlocal.jobs.provenance import load_origin
from fedlocal.report.plan import load_plan
from tests.released.stored import end_of
from tests.released.stored_studies import ROUNDS, SIMULATE, SITE_EPSILON, SITE_RUN
from tests.support.flower.ruled_lab import RuledLab, write_budget
from tests.support.released import find_stored, list_stored
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture
from tests.support.run_folders import digests

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("no_drawing")]

EVERY_ROUND = [*range(1, ROUNDS + 1)]


@pytest.fixture(params=list_stored("studies"), autouse=True)
def stored(request, here):
    shutil.copytree(find_stored(request.param), here, dirs_exist_ok=True)


def read_end(name):
    """Return the end of an uninterrupted run. A tuning run has no test scores."""
    end = json.loads(Path("ends.json").read_text())[name]
    return {key: value and pytest.approx(value, rel=1e-10) for key, value in end.items()}


def list_evaluated(rows):
    return [row["round"] for row in rows if row["train_loss"] is not None]


def test_a_grown_sweep_is_reused_and_grows_further(cli):
    jobs = sorted(Path("grown").glob("[0-9]"))
    before = [(job / "summary.json").read_bytes() for job in jobs]
    assert cli("resume=grown").code == 0 and sorted(Path("grown").glob("[0-9]")) == jobs
    assert cli("resume=grown", "seed=0,1,2").code == 0
    assert [(job / "summary.json").read_bytes() for job in jobs] == before
    (cell,) = load_plan(Path("grown")).cells
    assert (cell.tuning_runs, cell.final_runs) == ([0, 1, 3], [4, 5, 6])
    assert list_evaluated(read_rows(Path("grown/6"))) == EVERY_ROUND
    with open("grown/summary.csv", newline="") as table:
        assert [(row["lr"], row["seed"]) for row in csv.DictReader(table)] == [
            ("0.01", seed) for seed in "012"
        ]


@pytest.mark.parametrize("is_repeated", [False, True])
def test_a_sweep_that_was_killed_while_tuning_continues(cli, is_repeated):
    grid = "lr=0.001,0.03", "tune=lr", "tune_seeds=1", "seed=0", "hydra.sweep.dir=unfinished"
    shared = load_origin(Path("unfinished/0")).overrides
    shared = [one for one in shared if not one.startswith(("lr=", "seed=", "+"))]
    assert cli(*(("-m", *shared, *grid) if is_repeated else ["resume=unfinished"])).code == 0
    for job in "012":
        assert end_of(Path("unfinished", job)) == read_end(f"tuned/{job}")
        assert list_evaluated(read_rows(Path(f"unfinished/{job}"))) == EVERY_ROUND


def test_a_run_keeps_its_best_round(cli):
    before = digests(Path("best"))
    assert "(finished before)" in cli("resume=best").out and digests(Path("best")) == before
    assert cli("resume=unfinished_best").code == 0
    runs = Path("best"), Path("unfinished_best")
    then, now = (run.summary for run in fedlocal.read_runs(runs))
    assert now["best_round"] == then["best_round"] < ROUNDS
    then, now = (load_file(run / "model.best.safetensors") for run in runs)
    torch.testing.assert_close(now, then, rtol=1e-10, atol=1e-12)


def test_a_run_keeps_its_evaluations_also_when_it_is_extended(cli):
    shutil.copytree("unfinished_run", "longer")
    assert cli("resume=unfinished_run").code == 0
    assert end_of(Path("unfinished_run")) == read_end("run")
    assert list_evaluated(read_rows(Path("unfinished_run"))) == EVERY_ROUND
    assert cli("resume=longer", "rounds=60").code == 0
    assert list_evaluated(read_rows(Path("longer"))) == [*range(1, 61)]


@pytest.mark.filterwarnings("ignore:.*was begun with fedlocal")
@pytest.mark.parametrize("name", ["strategy", "method"])
def test_a_call_keeps_its_evaluations(name):
    names = {}
    exec(SIMULATE, names)
    resumed, new = names["simulate"](name, f"calls/{name}"), names["simulate"](name, None)
    assert list_evaluated(resumed.history) == EVERY_ROUND
    assert resumed.history[-1]["train_loss"] == pytest.approx(new.history[-1]["train_loss"], 1e-10)


def test_a_site_keeps_its_identity_its_model_and_its_spent_budget():
    assert load_node_settings(Path("site")).node_config["site-name"] == "west"
    assert len(fedlocal.predict("site/models/first", "site/train.csv")) == 20
    (spent,) = json.loads(Path("site/budget.json").read_text())["charges"]
    lab = RuledLab(Path("lab"))
    shutil.copytree("site", "lab/west", dirs_exist_ok=True)
    # The built-in app has another hash in each version.
    lab.set_rules(write_budget(SITE_EPSILON))
    lab.run_in("second", SITE_RUN)
    first, second = json.loads(Path("lab/west/budget.json").read_text())["charges"]
    assert first == spent and second["steps"] == spent["steps"] == 4
