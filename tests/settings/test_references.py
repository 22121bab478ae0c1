"""Settings that take their values from others, as `lr=${base}`."""

import json
from pathlib import Path

import pytest

from fedlocal.jobs.provenance import load_origin, save_origin
from tests.support.paths import ROOT

pytestmark = pytest.mark.extended

SMALL = ("dataset=synthetic", "model=logistic", "K=4", "H=2", "device=cpu", "checkpoint.keep=true")
BEST = "checkpoint.best=${goal.metric}"


def test_the_best_round_is_that_of_the_goal(summary, cli):
    given = *SMALL, BEST, "dataset.validation_fraction=0.1", "rounds=3"
    assert "personalized models" in cli(*given, "strategy=ditto").refused
    column = "validation_accuracy"
    found = summary(*given)
    rows = Path("run/metrics.csv").read_text().splitlines()
    place = rows[0].split(",").index(column)
    values = [float(row.split(",")[place]) for row in rows[1:]]
    assert found["best_round"] == 1 + values.index(max(values))
    assert Path("run/model.best.safetensors").exists()
    # It goes on by the same column.
    assert cli("resume=run", "rounds=4").code == 0
    assert json.loads(Path("run/summary.json").read_text())["best_round"] >= found["best_round"]
    assert load_origin(Path("run")).config["checkpoint"]["best"] == column


def test_a_run_of_an_earlier_version_with_a_reference_to_null_goes_on(cli, monkeypatch):
    assert (
        cli(*SMALL, "+limit=null", "clip_norm=${limit}", "rounds=2", "hydra.run.dir=run").code == 0
    )
    began = load_origin(Path("run"))
    assert "clip_norm=null" in began.overrides
    before = [one.replace("=null", "=None") for one in began.overrides]
    monkeypatch.setattr("fedlocal.jobs.provenance.FORMAT", 7)
    save_origin(Path("run"), began._replace(overrides=before))
    assert cli("resume=run", "rounds=3").code == 0


@pytest.mark.parametrize("stored", ["+deterministic=true", "+redundancy=high"])
def test_a_run_of_format_7_that_added_a_present_key_resumes(cli, monkeypatch, stored):
    assert cli(*SMALL, "rounds=2", "hydra.run.dir=run").code == 0
    began = load_origin(Path("run"))
    with monkeypatch.context() as patch:
        patch.setattr("fedlocal.jobs.provenance.FORMAT", 7)
        save_origin(Path("run"), began._replace(overrides=[*began.overrides, stored]))
    assert cli("resume=run", "rounds=3").code == 0


def test_a_job_that_fails_is_told_with_its_reason(cli):
    given = "+base=0.1,-1", "lr=${base}", "rounds=1", "hydra.sweep.dir=sweep"
    outcome = cli("-m", *SMALL, *given)
    assert outcome.code == 2 and "job 1 (base=-1): lr must be positive" in outcome.err


def test_option_files_call_resolvers_by_the_names_that_a_new_process_has():
    texts = (file.read_text(encoding="utf-8") for file in (ROOT / "conf").rglob("*.yaml"))
    assert not any("${fedlocal." in text for text in texts)
