"""Runs and sweeps of 0.9 keep the test examples that their clients drew from copies."""

import json
import shutil

import pytest

from fedlocal.flower import run_in_process
from fedlocal.flower.client_app import app as client_app
from fedlocal.flower.server_app import app as server_app
from fedlocal.jobs.provenance import load_origin
from fedlocal.report.report import ReportOptions, build_report
from fedlocal.report.selection.unfinished import read_all_runs
from fedlocal.runtime import Distributed
from fedlocal.utils.run_warnings import _log_first_occurrence
from tests.released.stored import end_of
from tests.released.stored_copied_tests import KEYS, RUN, SIMULATE
from tests.support.ranks import on_ranks
from tests.support.released import find_stored
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture

pytestmark = pytest.mark.extended

WARNING = "began before 0.10, so a client is also scored on its copies"


@pytest.fixture
def ends(here):
    _log_first_occurrence.cache_clear()
    shutil.copytree(find_stored("20b5654/copied_tests"), here, dirs_exist_ok=True)
    return json.loads((here / "ends.json").read_text())


def simulate(*arguments, **options):
    names = {}
    exec(SIMULATE, names)
    return names["simulate"](*arguments, **options)


def list_groups(folder):
    return build_report(read_all_runs([folder])[0], ReportOptions()).groups


def test_all_jobs_of_a_sweep_keep_their_split_and_are_not_pooled_with_new_runs(here, cli, ends):
    shutil.rmtree("python")
    assert not (here / "sweep/2").exists()
    outcome = cli("resume=sweep")
    assert outcome.code == 0, outcome.err
    for job in ("sweep/1", "sweep/2"):
        assert end_of(here / job, KEYS) == pytest.approx(ends[job], rel=1e-10)
        assert WARNING in (here / job / "warnings.json").read_text()
    assert cli("resume=sweep/2", "rounds=17").code == 0
    assert cli("resume=sweep", "rounds=17").code == 0
    assert [len(group.runs) for group in list_groups(here)] == [3]

    new = *RUN, "rounds=17", "partition=iid", "redundancy=0.25", "seed=3"
    assert cli(*new, "hydra.run.dir=new").code == 0
    assert not (here / "new/warnings.json").exists()
    rules = {group.settings["corrected_rules"]: len(group.runs) for group in list_groups(here)}
    assert rules == {"batch_cap": 3, "batch_cap+own_tests": 1}


def test_nodes_keep_the_split(here, ends):
    overrides = " ".join([*load_origin(here / "sweep/1").overrides, "seed=2"])
    run_in_process(server_app, client_app, 2, {"overrides": overrides, "folder": "sweep/2"})
    assert end_of(here / "sweep/2", KEYS) == pytest.approx(ends["sweep/2"], rel=1e-10)


def test_a_run_from_python_keeps_its_split_in_every_resume(ends, caplog):
    simulate(3, "python")
    assert simulate(5, "python") == pytest.approx(ends["python"], rel=1e-10)
    assert WARNING in caplog.text
    simulate(2, "new")
    assert simulate(5, "new") == simulate(5, None) != pytest.approx(ends["python"], rel=1e-3)


def resume_on_rank(folder):
    return simulate(5, folder, runtime=Distributed(timeout_seconds=300))


@pytest.mark.slow
def test_ranks_keep_the_split_of_a_run_from_python(here, tmp_path, ends):
    losses = on_ranks(2, tmp_path, resume_on_rank, here / "python")
    assert losses == pytest.approx([ends["python"]] * 2, rel=1e-10)
