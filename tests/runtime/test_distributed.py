"""Real processes of torchrun: the numbers of one process, its files once, and its faults."""

import os
import signal
import subprocess
import sys
import time

import numpy as np
import psutil
import pytest
from safetensors.torch import load_file

from fedlocal.report.runs import read_rows
from fedlocal.runtime import Distributed

pytestmark = pytest.mark.integration

# Compressed messages, gradients before the local steps, states of clients; a cohort smaller than
# the number of processes.
SCRIPT = """
import sys
from pathlib import Path
import numpy as np
import torch
from fedlocal import simulate
import strategies as s

rng = np.random.default_rng(0)
clients = [(rng.normal(size=(20 + k, 6)).astype("f"), rng.integers(0, 3, 20 + k)) for k in range(5)]
methods = [
    s.vrl_sgd(lr=0.1, period=3), s.double_compression(lr=0.1, period=3), s.mime(lr=0.1, period=2),
    s.ef_sign_sgd(lr=0.01, period=1), s.easgd(lr=0.1, period=2),
    s.async_local_sgd(lr=0.1, period=2),
]
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(6, 8), torch.nn.ReLU(), torch.nn.Linear(8, 3))
for i, method in enumerate(methods):
    for participation in (1.0, 0.2) if i < 2 and i != 0 else (1.0,):
        given = dict(strategy=method, rounds=4, batch_size=8, participation=participation)
        one, many = (
            simulate(model, clients, runtime=runtime, **given)
            for runtime in ("vmapped", "distributed")
        )
        for a, b in zip(one.model.parameters(), many.model.parameters()):
            assert torch.equal(a, b), method
        assert [r["local_loss"] for r in one.history] == [r["local_loss"] for r in many.history]
print("equal", flush=True)
"""
JOB = ("runtime=distributed", "strategy=vrl_sgd", "K=5", "checkpoint.every=1")


def torchrun(*words, **options):
    command = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", "2", *words]
    environment = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": os.pathsep.join(sys.path)}
    return subprocess.Popen(
        command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        **options,
    )  # fmt: skip


def test_the_numbers_are_those_of_one_process(tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT)
    output, _ = torchrun("script.py", cwd=tmp_path).communicate()
    assert output.count("equal") == 2, output


def test_it_needs_torchrun(monkeypatch):
    monkeypatch.delenv("RANK", raising=False)
    with pytest.raises(ValueError, match="torchrun --nproc-per-node 2 -m fedlocal"):
        Distributed()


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


@pytest.mark.integration
def test_a_run_that_torchrun_starts_again_goes_on(tmp_path):
    (tmp_path / "dies.py").write_text(DIES)
    given = *JOB, "rounds=5", "+callbacks.once._target_=dies.Once"
    run = torchrun("--max-restarts", "1", "-m", "fedlocal", *given, cwd=tmp_path)
    output, _ = run.communicate()
    assert run.returncode == 0 and "resuming after round 2" in output, output
    (folder,) = tmp_path.glob("outputs/*/*")
    assert len(read_rows(folder)) == 5
