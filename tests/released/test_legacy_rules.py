"""Runs and sweeps of 0.8 keep a drift rate of 1 and uncapped batches, in every runtime."""

import json
import shutil

import pytest

from fedlocal.flower import run_in_process
from fedlocal.flower.client_app import app as client_app
from fedlocal.flower.server_app import app as server_app
from fedlocal.jobs.provenance import load_origin
from fedlocal.report.report import ReportOptions, build_report
from fedlocal.report.selection.unfinished import read_all_runs
from fedlocal.runs.checkpoints import legacy_rules
from fedlocal.slots.compress import ErrorFeedback, TopK
from fedlocal.utils.run_layout import BEGAN, RECORD
from strategies import vrl_sgd
from tests.released.stored import ENDS, end_of
from tests.support.ranks import on_ranks
from tests.support.released import find_stored
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture
from tests.support.runtime import rank_runs

pytestmark = pytest.mark.extended

FOLDERS = find_stored("ffc7e1d/folders")
RULES = {"compressed_drift": "drift_rate", "unequal_copies": "batch_cap"}
KEEPS = "keeps a rule of versions before 0.9"
SPARSE = ErrorFeedback(TopK(0.1))


def read_released_end(name):
    ends = json.loads((FOLDERS / "ends.json").read_text())[f"unfinished/{name}"]
    return pytest.approx({key: ends[key] for key in ENDS}, rel=1e-10)


def read_rules(folder):
    return json.loads((folder / "summary.json").read_text()).get("corrected_rules")


def begin_sweep_with_0_8(folder):
    folder.mkdir()
    (folder / BEGAN).write_text(json.dumps({"format": 7, "fedlocal": "0.8.0"}))


@pytest.mark.parametrize("name", RULES)
def test_only_a_new_run_is_corrected(here, cli, name):
    shutil.copytree(FOLDERS / "unfinished" / name, here / "old")
    origin = load_origin(here / "old")
    # After the first resume, the checkpoint states the present version.
    for rounds in (origin.config["rounds"] - 1, origin.config["rounds"]):
        assert cli("resume=old", f"rounds={rounds}").code == 0
    assert end_of(here / "old") == read_released_end(name)
    assert KEEPS in (here / "old/warnings.json").read_text()
    assert read_rules(here / "old") is None

    assert cli(*origin.overrides, "hydra.run.dir=new").code == 0
    assert end_of(here / "new") != read_released_end(name)
    (here / "new" / RECORD).unlink()
    assert cli("resume=new", f"rounds={rounds + 1}").code == 0
    assert read_rules(here / "new") == [RULES[name]]


@pytest.mark.parametrize("name", RULES)
def test_nodes_keep_the_rule_in_a_new_job_of_an_old_sweep(here, name):
    begin_sweep_with_0_8(here / "sweep")
    overrides = " ".join(load_origin(FOLDERS / "unfinished" / name).overrides)
    config = {"overrides": overrides, "folder": str(here / "sweep/1")}
    run_in_process(server_app, client_app, 2, config)
    assert end_of(here / "sweep/1") == read_released_end(name)
    assert KEEPS in (here / "sweep/1/warnings.json").read_text()


def test_unfinished_runs_with_different_rules_are_not_pooled(here, cli):
    begin_sweep_with_0_8(here / "old")
    for seed, name in enumerate(["old", "new"]):
        settings = f"dataset=synthetic strategy=vrl_sgd uplink=topk H=1 rounds=1 seed={seed}"
        assert cli(*settings.split(), f"hydra.run.dir={name}/0").code == 0
        (here / name / "0/summary.json").unlink()
    groups = build_report(read_all_runs([here])[0], ReportOptions()).groups
    assert {group.settings["corrected_rules"] for group in groups} == {"none", "drift_rate"}


def resume_on_rank(folder):
    return rank_runs.simulate({"strategy": vrl_sgd(0.1, 2, uplink=SPARSE)}, resume=folder).params


def test_ranks_keep_the_rule_of_a_run_from_python(tmp_path, monkeypatch):
    monkeypatch.setattr(legacy_rules, "find_legacy_rules", lambda *_: ["drift_rate"])
    case = {"strategy": vrl_sgd(0.1, 2, uplink=SPARSE)}
    rank_runs.simulate(case, is_shared=False, rounds=1, resume=tmp_path / "run")
    undamped = {"strategy": vrl_sgd(0.1, 2, drift_rate=1, uplink=SPARSE)}
    expected = rank_runs.simulate(undamped, is_shared=False).params
    for params in on_ranks(2, tmp_path, resume_on_rank, tmp_path / "run"):
        assert (params - expected).abs().max() < 1e-12


def test_a_saved_result_lists_its_rules(tmp_path):
    result = rank_runs.simulate({"strategy": vrl_sgd(0.1, 2, uplink=SPARSE)}, is_shared=False)
    assert read_rules(result.save(tmp_path)) == ["drift_rate"]
