"""Real processes of torchrun: a killed process, a signal and a restart."""

import os
import signal
import subprocess
import sys
import time

import numpy as np
import psutil
import pytest
from safetensors.torch import load_file

from fedlocal import read_rows
from tests.support.paths import ROOT

pytestmark = pytest.mark.integration

JOB = ("runtime=distributed", "strategy=vrl_sgd", "K=5", "checkpoint.every=1")


def torchrun(*words, **options):
    command = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", "2", *words]
    environment = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": os.pathsep.join(sys.path)}
    return subprocess.Popen(
        command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        **options,
    )  # fmt: skip


@pytest.mark.slow  # four runs of two processes
def test_a_killed_process_ends_the_run_and_it_resumes(tmp_path):
    whole, _ = torchrun(
        "-m", "fedlocal", *JOB, "rounds=400", "hydra.run.dir=whole", cwd=tmp_path
    ).communicate()
    assert whole.count("train loss") == 1, whole
    for number, victim in ((signal.SIGKILL, 1), (signal.SIGTERM, None)):
        folder = tmp_path / f"cut-{number}"
        run = torchrun(
            "-m", "fedlocal", *JOB, "rounds=400", f"hydra.run.dir={folder}", cwd=tmp_path
        )
        while not (folder / "metrics.csv").exists() or len(read_rows(folder)) < 20:
            assert run.poll() is None
            time.sleep(0.1)
        ranks = psutil.Process(run.pid).children()
        ranks = {int(one.environ()["RANK"]): one for one in ranks if "RANK" in one.environ()}
        (run if victim is None else ranks[victim]).send_signal(number)
        output, _ = run.communicate()
        assert run.returncode != 0 and not (folder / "summary.json").exists(), output
        if victim is not None:
            assert "rank      : 1" in output, output
        output, _ = torchrun("-m", "fedlocal", f"resume={folder}", cwd=tmp_path).communicate()
        expected, found = (
            load_file(each / "model.safetensors") for each in (tmp_path / "whole", folder)
        )
        assert all(np.array_equal(expected[key], found[key]) for key in expected), output
    assert sorted(path.name for path in tmp_path.iterdir()) == ["cut-15", "cut-9", "whole"]


DIES = """
import os
from fedlocal.runs.callbacks import Callback

class Once(Callback):
    def on_round(self, run):
        if run.round == 3 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
            os._exit(1)
"""


# Processes that torchrun forks share its imports.
TORCHRUN = """
import matplotlib.figure
import fedlocal.cli.main
from torch.distributed.run import main

main()
"""
FORKS = "--start-method", "fork", "--run-path", str(ROOT / "fedlocal/__main__.py")


@pytest.mark.integration
@pytest.mark.parametrize(
    "program",
    [FORKS, pytest.param(("-m", "fedlocal"), marks=pytest.mark.slow)],
    ids=["forks", "interpreters"],
)
@pytest.mark.slow
def test_a_run_that_torchrun_starts_again_goes_on(run_script, here, program):
    (here / "dies.py").write_text(DIES)
    (here / "launch.py").write_text(TORCHRUN)
    given = (
        *JOB,
        "dataset=synthetic",
        "model=logistic",
        "H=2",
        "rounds=5",
        "+callbacks.once._target_=dies.Once",
    )
    options = "--nproc-per-node", "2", "--max-restarts", "1"
    run = run_script(*options, *program, *given, script=here / "launch.py")
    output = run.out + run.err
    assert run.code == 0 and "resuming after round 2" in output, output
    (folder,) = here.glob("outputs/*/*")
    assert len(read_rows(folder)) == 5
