"""Stored runs, and the jobs that a stored sweep has yet to start, keep their client weights."""

import json
import shutil

import pytest
import yaml

from fedlocal.migrations import upgrade
from fedlocal.migrations.weights import keep_weights_of_sweep
from strategies import cocod_sgd, feddyn
from tests.support.problems.least_squares import distance, least_squares, simulate
from tests.support.strategies_in_conf import BY_EXAMPLES, FILES, NAMES, options_of

PRESENT = {f"strategy/{name}.yaml": FILES[name] for name in NAMES}
OWN = """from fedlocal.slots import Strategy
from fedlocal.slots.inner import sgd
from fedlocal.slots.mixing import WeightedMean
from fedlocal.slots.period import period_of

def plain(lr, period):
    return Strategy(sgd(lr, "reset"), period_of(period), mixing=WeightedMean())
"""


def read_weights(text):
    options = yaml.safe_load(text)
    return options.get("strategy", options).get("weights")


def test_an_earlier_sweep_without_a_copy_of_conf_gets_the_earlier_defaults(tmp_path):
    record = tmp_path / "multirun.yaml"
    record.write_text("hydra:\n  callbacks:\n    table:\n      format: 9\n")
    assert keep_weights_of_sweep({"files": PRESENT}, record) == {"files": PRESENT}
    record.write_text(record.read_text().replace("9", "7"))
    files = keep_weights_of_sweep({"files": PRESENT}, record)["files"]
    for name in (name for name in NAMES if "weights" in options_of(name)):
        expected = "examples" if name in BY_EXAMPLES else "uniform"
        assert read_weights(files[f"strategy/{name}.yaml"]) == expected, name


@pytest.mark.parametrize("name", ["cocod_sgd", "diana"])
def test_a_stored_file_without_the_setting_gets_equal_weights(name):
    text = "".join(line for line in FILES[name].splitlines(True) if "weights:" not in line)
    stored = {"format": 8, "files": {f"strategy/{name}.yaml": text}}
    assert [*map(read_weights, upgrade("stored_conf", stored, "")["files"].values())] == ["uniform"]


@pytest.mark.extended
@pytest.mark.parametrize("build", [cocod_sgd, feddyn])
def test_a_call_resumes_with_the_weights_of_its_folder(build, tmp_path):
    problem, equal = least_squares(), build(0.05, 2, weights="uniform")
    simulate(problem, equal, 2, resume=tmp_path)
    resumed = simulate(problem, build(0.05, 2), 4, resume=tmp_path)
    assert distance(resumed.params, simulate(problem, equal, 4).params) == 0


@pytest.mark.extended
def test_a_waiting_job_of_a_users_function_gets_the_weights_of_the_started_ones(
    cli, here, monkeypatch
):
    (here / "own_plain.py").write_text(OWN)
    with monkeypatch.context() as patch:
        patch.setattr("fedlocal.builders.run.read_job_weights", lambda *_: "uniform")
        grid = "strategy=own_plain.plain", "seed=0,1", "rounds=1", "H=1", "hydra.sweep.dir=s"
        assert cli("-m", *grid).code == 0
    before = json.loads((here / "s/1/summary.json").read_text())
    shutil.rmtree(here / "s/1")
    snapshot = here / "s/stored_conf.json"
    snapshot.write_text(json.dumps(json.loads(snapshot.read_text()) | {"format": 8}))
    assert cli("resume=s").code == 0
    after = json.loads((here / "s/1/summary.json").read_text())
    assert after["protocol"]["weights"] == "uniform"
    assert after["params_sha256"] == before["params_sha256"]
