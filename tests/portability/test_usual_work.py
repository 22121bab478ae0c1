"""The usual work of a user, by the installed commands; wine.sh runs it with Windows' Python."""

import json
import os
import re
import subprocess
import sys
import sysconfig
from pathlib import Path
from time import monotonic, sleep

import numpy as np
import psutil
import pytest
from PIL import Image

import fedlocal
from tests.support.paths import ROOT
from tests.support.run_folders import find_warnings

pytestmark = [pytest.mark.slow, pytest.mark.integration]

SMALL = "dataset=synthetic model=logistic K=2 H=2"
on_windows = pytest.mark.skipif(sys.platform != "win32", reason="needs Windows' Python")


@pytest.fixture
def launch(here):
    """Start a command line in the system's shell and encoding, with its output in a file."""
    omitted = "PYTHONUTF8", "PYTHONPATH", "PYTEST_"
    env = {key: value for key, value in os.environ.items() if not key.startswith(omitted)}
    env["PATH"] = os.pathsep.join([sysconfig.get_path("scripts"), env["PATH"]])

    def start_line(line):
        with open(here / "output.txt", "wb") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            return subprocess.Popen(line, shell=True, env=env, **streams)

    return start_line


@pytest.fixture
def run(launch, here):
    def run_line(line, code=0):
        found = launch(line).wait()
        text = (here / "output.txt").read_text(encoding="locale")
        assert found == code, text
        return text

    return run_line


def read_summary(folder):
    return json.loads(Path(folder, "summary.json").read_text(encoding="utf-8"))


def test_the_readmes_sweep_its_report_and_its_winner(run, here):
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    sweep = re.search(r"^    (fedlocal -m .*)", readme, re.M)[1]
    assert "6 runs -> sweep" in run(f"{sweep} hydra.sweep.dir=sweep")
    losses = [read_summary(f"sweep/{job}")["train_loss"] for job in (2, 5)]
    assert losses == pytest.approx([0.384, 0.051], abs=2e-3)
    assert find_warnings(here) == []
    printed = run("fedlocal-report sweep --html --target 0.9 --bandwidth 20Mbit,1Mbit")
    run(f"{printed.splitlines()[-1]} rounds=2 hydra.run.dir=winner")
    assert read_summary("winner")["config"]["clock"]["bandwidth_bytes"] == [2.5e6, 1.25e5]


def test_a_table_with_text_outside_ascii(run, here):
    places, outcomes = ["Zürich", "Łódź", "北京"], ["guéri", "生病"]
    rows = (f"{places[at % 3]},{at % 10},{outcomes[at % 10 > 4]}\n" for at in range(300))
    (here / "my table.csv").write_text("site,âge,issue\n" + "".join(rows), encoding="utf-8")
    data = "dataset=csv \"dataset.path='my table.csv'\" dataset.target=issue dataset.client=site"
    run(f"fedlocal {data} model=logistic rounds=20 evaluate.clients=true hydra.run.dir=run")
    run("fedlocal-report run --across client --table clients.md")
    assert "北京" in (here / "clients.md").read_text(encoding="utf-8")
    assert {*fedlocal.predict("run", "my table.csv").iloc[:, 0]} == {*outcomes}


def test_an_image_folder_with_loader_workers(run, here):
    pixels = np.random.default_rng(0).integers(256, size=(40, 8, 8, 3), dtype=np.uint8)
    for number, image in enumerate(pixels):
        (folder := here / "images" / "ab"[number % 2]).mkdir(parents=True, exist_ok=True)
        Image.fromarray(image).save(folder / f"{number}.png")
    given = "dataset=imagefolder dataset.path=images dataset.size=8 K=2 H=2 rounds=2 partition=iid"
    for workers in (0, 2):
        loading = f"dataset.stream=true dataset.workers={workers}"
        run(f"fedlocal {given} {loading} hydra.run.dir=run{workers}")
    assert read_summary("run0")["params_sha256"] == read_summary("run2")["params_sha256"]
    assert find_warnings(here) == []


def test_the_launcher_of_joblib(run):
    launcher = "hydra/launcher=joblib hydra.launcher.n_jobs=2"
    printed = run(f"fedlocal -m {SMALL} rounds=2 lr=0.1,0.2 {launcher} hydra.sweep.dir=sweep")
    assert "2 runs -> sweep" in printed


def test_offline_wandb(run, here):
    run(f"fedlocal {SMALL} rounds=2 tracking=wandb tracking.mode=offline hydra.run.dir=run")
    (record,) = here.glob("run/wandb/offline-run-*/*.wandb")
    assert b"train_loss" in record.read_bytes() and find_warnings(here) == []


def test_a_killed_run_resumes(launch, run, here):
    given = f"fedlocal {SMALL} rounds=1000 checkpoint.every=5"
    shell, deadline = launch(f"{given} hydra.run.dir=killed"), monotonic() + 300
    try:
        while not (here / "killed/checkpoint/state.pt").exists():
            assert shell.poll() is None and monotonic() < deadline
            sleep(0.05)
        processes = [psutil.Process(shell.pid), *psutil.Process(shell.pid).children(True)]
        for process in processes:
            process.suspend()
        assert "running" in run("fedlocal-runs killed")
        assert "is in use by process" in run("fedlocal resume=killed", code=2)
    finally:
        for process in reversed(processes):
            process.kill()
        shell.wait()
    assert "interrupted" in run("fedlocal-runs killed")
    run("fedlocal resume=killed")
    run(f"{given} hydra.run.dir=whole")
    assert read_summary("killed")["params_sha256"] == read_summary("whole")["params_sha256"]
    assert not (here / "killed/.running").exists()


@on_windows
@pytest.mark.parametrize(
    "line",
    [
        f"fedlocal {SMALL} runtime=flower",
        f"fedlocal {SMALL} spill=states",
        f"fedlocal -m {SMALL} hydra.launcher.n_jobs=2",
        "fedlocal-deploy demo",
    ],
)
def test_what_cannot_run_is_refused_in_one_line(run, line):
    (message,) = run(line, code=2).splitlines()
    assert "WSL 2" in message
