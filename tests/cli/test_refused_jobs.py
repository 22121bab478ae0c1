"""A job whose resume is refused does not stop the other jobs of its sweep."""

import shutil
from pathlib import Path

import pytest

from fedlocal import read_runs

pytestmark = pytest.mark.extended

SWEEP = "-m model=logistic K=2 H=1 checkpoint.keep=true seed=0,1,2 hydra.sweep.dir=s".split()


def read_results(folder):
    return {
        path.relative_to(folder): path.read_bytes()
        for path in Path(folder).rglob("*")
        if path.is_file() and path.suffix != ".log"
    }


@pytest.mark.parametrize(
    "launcher",
    [
        "local",
        "basic",
        "stacked",
        pytest.param("joblib hydra.launcher.n_jobs=2", marks=pytest.mark.integration),
    ],
)
def test_the_other_jobs_resume_and_start(cli, request, launcher):
    assert cli(*SWEEP, "rounds=1").code == 0
    shutil.rmtree("s/2")
    # The first job's checkpoint now belongs to another run.
    shutil.copytree("s/1/checkpoint", "s/0/checkpoint", dirs_exist_ok=True)
    before = read_results("s/0")
    # joblib replaces the state of Hydra, and leaves workers behind.
    run = request.getfixturevalue("run_script") if "joblib" in launcher else cli
    outcome = run(*SWEEP, "rounds=2", *f"hydra/launcher={launcher}".split())
    assert outcome.code == 2 and "Traceback" not in outcome.err
    assert "job 0 (seed=0 rounds=2): " in outcome.err and "holds another run" in outcome.err
    runs = {(run.seed, run.summary["round"]): run.folder for run in read_runs([Path("s")])}
    assert runs.keys() == {(0, 1), (1, 1), (2, 1), (1, 2), (2, 2)}
    assert read_results(runs[0, 1]) == before
