"""The command as the tasks of srun and submitit, on hosts that share no folder."""

import json
import os
import signal
import subprocess
import sys
from shutil import copytree
from unittest.mock import patch

import pytest
import torch
from safetensors.torch import load_file

from fedlocal import Distributed, read_rows
from fedlocal.cli.main import main
from fedlocal.runs.ranks import RankTrainer
from fedlocal.utils.machine.launchers import PORTS, export_torchrun_variables, read_slurm_task_info
from tests.support.ranks import run_tasks, srun_variables

pytestmark = pytest.mark.extended

# The schedule's length follows from `rounds`, and a longer resume keeps it.
JOB = (
    "dataset=synthetic model.hidden=[4] K=5 H=2 rounds=4 dtype=float64 device=cpu rate=cosine"
    " strategy=ditto participation=0.8 checkpoint.keep=true"
).split()
SHARED = [*JOB, "runtime=distributed", "runtime.timeout_seconds=300"]
BATCH_SCRIPT = {"SLURM_JOB_ID": "7", "SLURM_NTASKS": "4", "SLURM_PROCID": "0", "SLURM_LOCALID": "0"}


def command(arguments, signal_at=None):
    """Run the command; rank 1 gets a signal in round `signal_at[0]`."""
    step, rank = RankTrainer.step, os.environ.get("SLURM_PROCID", "0")

    def signalled(trainer, progress, release):
        if signal_at and rank == "1" and len(progress.history) + 1 == signal_at[0]:
            os.kill(os.getpid(), signal_at[1])
        return step(trainer, progress, release)

    sys.argv = ["fedlocal", *(one.replace("{rank}", rank) for one in arguments)]
    # Drawing the curves takes longer than the run.
    no_curves = patch(
        "fedlocal.jobs.run_files.draw_training_curves", lambda groups, path: path.touch()
    )
    with patch.object(RankTrainer, "step", signalled), no_curves:
        main()


def srun(size, home, *arguments, codes=None, signal_at=None, variables=srun_variables):
    tasks = run_tasks(size, home, command, arguments, signal_at, variables=variables)
    outputs = [task.output for task in tasks]
    assert [task.code for task in tasks] == (codes or [0] * size), "\n".join(outputs)
    return outputs


def plain(rank, size):
    return {}


def read_models(folder):
    return [load_file(folder / f"{name}.safetensors") for name in ("model", "personal")]


@pytest.mark.integration
def test_a_run_of_srun_resumes_from_the_folder_of_rank_0(tmp_path):
    first = tmp_path / "host0"
    stop = {"codes": [143, 143], "signal_at": (2, signal.SIGTERM)}
    said, other = srun(2, tmp_path, *SHARED, "hydra.run.dir=cut", **stop)
    assert "interrupted after round 2 of 4; resume with" in said and "resume with" not in other
    copytree(first / "cut", first / "alone")
    for said in srun(2, tmp_path, "resume=cut", "rounds=5", codes=[2, 2]):
        assert "keep the schedule of the first length with rate.rounds=4" in said
    longer = "rounds=5", "rate.rounds=4"
    said, other = srun(2, tmp_path, "resume=cut", *longer)
    assert "resuming after round 2" in said and "2 processes, each" in said and other == ""
    assert "B, including evaluations; the ledger counts" in said
    (said,) = srun(1, tmp_path, "resume=alone", *longer, variables=plain)
    assert "the run resumes in one process" in said and "resuming after round 2" in said
    torch.testing.assert_close(
        read_models(first / "cut"), read_models(first / "alone"), rtol=0, atol=1e-12
    )
    assert len(read_rows(first / "cut")) == 5 and [*(tmp_path / "host1").iterdir()] == []


@pytest.mark.integration
def test_tasks_without_the_runtime_stay_independent(tmp_path):
    given = "dataset=synthetic", "model=logistic", "K=2", "H=1", "rounds=1", "seed={rank}"
    srun(2, tmp_path, *given, "hydra.run.dir=own")
    for rank in range(2):
        summary = json.loads((tmp_path / f"host{rank}/own/summary.json").read_text())
        assert summary["seed"] == rank and "processes" not in summary["executor"]


@pytest.mark.slow
def test_failures_end_all_tasks(tmp_path):
    said, _ = srun(
        2, tmp_path, *SHARED, "hydra.run.dir=run", "checkpoint.every=1",
        codes=[1, -9], signal_at=(3, signal.SIGKILL),
    )  # fmt: skip
    assert "fedlocal: rank 0 has lost another process" in said and "Traceback" not in said
    said, other = srun(2, tmp_path, *SHARED, "hydra.run.dir=run", "seed=1", codes=[2, 2])
    assert "holds another run" in said and "rank 0 cannot start the run" in other
    for said in srun(2, tmp_path, "resume=run", "lr=1", codes=[2, 2]):
        assert "lr=1 would change the resumed run" in said
    srun(2, tmp_path, "resume=run")
    srun(2, tmp_path, *SHARED, "hydra.run.dir=whole")
    found, expected = (read_models(tmp_path / "host0" / name) for name in ("run", "whole"))
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
    assert "(finished before)" in srun(2, tmp_path, "resume=run")[0]
    for said in srun(2, tmp_path, "-m", *SHARED, codes=[2, 2]):
        assert "hydra/launcher=submitit_slurm hydra.launcher.tasks_per_node=2" in said


@pytest.mark.slow
def test_a_task_that_stays_alone_says_so(tmp_path):
    given = *JOB, "runtime=distributed", "runtime.timeout_seconds=1"
    (said,) = srun(1, tmp_path, *given, codes=[2], variables=lambda *_: srun_variables(0, 2))
    assert said.count("fedlocal: task 0 of 2 has not met the other tasks at 127.0.0.1:") == 1
    assert [*(tmp_path / "host0").iterdir()] == []


@pytest.mark.slow
def test_a_resumed_table_is_read_as_the_folder_of_rank_0_records(tmp_path):
    rows = "".join(f"{k % 7},{'abc'[k % 3]},{k % 2}\n" for k in range(40))
    (table := tmp_path / "table.csv").write_text(f"size,kind,y\n{rows}")
    given = "dataset=csv", f"dataset.path={table}", "dataset.target=y", "K=3", "partition=iid"
    given = *given, "runtime=distributed", "strategy=scaffold", "H=2", "rounds=3"
    stop = {"codes": [143, 143], "signal_at": (1, signal.SIGTERM)}
    srun(2, tmp_path, *given, "hydra.run.dir=cut", **stop)
    srun(2, tmp_path, "resume=cut")
    srun(2, tmp_path, *given, "hydra.run.dir=whole")
    cut, whole = (tmp_path / f"host0/{name}/model.safetensors" for name in ("cut", "whole"))
    torch.testing.assert_close(load_file(cut), load_file(whole), rtol=0, atol=0)


@pytest.mark.slow
def test_the_tasks_of_submitit_share_each_job(tmp_path):
    launcher = "hydra/launcher=submitit_local", "hydra.launcher.tasks_per_node=2"
    given = "-m", *SHARED, "lr=0.1,-1", *launcher, "hydra.sweep.dir=sweep"
    variables = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "GLOO_SOCKET_IFNAME": "lo"}
    done = subprocess.run(
        [sys.executable, "-m", "fedlocal", *given], cwd=tmp_path, env=variables, capture_output=True
    )
    assert done.returncode == 2, done.stderr
    assert len((tmp_path / "sweep/failed.txt").read_text().splitlines()) == 1
    srun(2, tmp_path, *SHARED, "hydra.run.dir=run")
    found, expected = read_models(tmp_path / "sweep/0"), read_models(tmp_path / "host0/run")
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


@pytest.mark.parametrize(
    "variables", [{}, BATCH_SCRIPT, BATCH_SCRIPT | {"SLURM_STEP_ID": "4294967290"}]
)
def test_a_batch_script_or_the_shell_of_salloc_is_not_a_task(variables):
    with patch.dict(os.environ, variables, clear=True):
        with pytest.raises(ValueError, match=r"torchrun --nproc-per-node 2 .* srun fedlocal"):
            Distributed()
        assert os.environ == variables


def test_a_single_task_opens_no_connection():
    with patch.dict(os.environ, srun_variables(0, 1) | {"SLURM_NTASKS": "4"}, clear=True):
        Distributed().connect()
    assert not torch.distributed.is_initialized()


def test_the_variables_of_a_step_on_several_nodes():
    def join(**changed):
        step = srun_variables(5, 8) | {"SLURM_LOCALID": "1", "SLURM_STEP_NODELIST": "gpu[08-09]"}
        with patch.dict(os.environ, step | changed, clear=True):
            export_torchrun_variables()
            assert read_slurm_task_info() is None
            names = "RANK", "WORLD_SIZE", "LOCAL_RANK", "MASTER_ADDR", "MASTER_PORT"
            return [os.environ.get(name) for name in names]

    *place, port = join()
    assert place == ["5", "8", "1", "gpu08"] and int(port) in PORTS
    assert join(SLURM_PROCID="0")[-1] == port != join(SLURM_STEP_ID="1")[-1]
    assert join(MASTER_ADDR="ib0", MASTER_PORT="1")[3:] == ["ib0", "1"]
    # torchrun inside srun has decided already.
    assert join(RANK="2", WORLD_SIZE="3") == ["2", "3", None, None, None]


def test_every_rank_of_torchrun_refuses_a_run_of_one_process(tmp_path):
    def torchrun(rank, size):
        return {"RANK": str(rank), "WORLD_SIZE": str(size), "TORCHELASTIC_RUN_ID": "test"}

    outputs = srun(2, tmp_path, *JOB, "hydra.run.dir=run", codes=[2, 2], variables=torchrun)
    assert all("they need runtime=distributed" in output for output in outputs)
    assert not [*tmp_path.rglob("metrics.csv")]
