"""Parallel jobs on a machine with four GPUs, and runs that resume on another GPU."""

import json
import os
from multiprocessing import get_context
from types import SimpleNamespace

import pytest
import torch
from omegaconf import OmegaConf
from torch import nn

import fedlocal
import strategies
from fedlocal import read_runs
from fedlocal.cli import hydra_job
from fedlocal.cli.sweeps import processes
from fedlocal.cli.sweeps.processes import run_in_processes
from fedlocal.report.selection.groups import group_runs
from fedlocal.utils.machine.device import (
    ASSIGNED_GPU,
    MEMORY_SHARE_VARIABLE,
    GpuPool,
    get_gpu_memory_budget,
    pick_device,
)
from tests.support import fake_cuda
from tests.support.problems import ragged

# A fork warns of the test runner's threads.
pytestmark = [
    pytest.mark.extended,
    pytest.mark.filterwarnings("ignore:This process .* is multi-threaded"),
]

QUICK = "dataset=synthetic", "model=logistic", "K=2", "H=2", "rounds=2", "strategy=scaffold"


@pytest.fixture(autouse=True)
def gpus(monkeypatch):
    monkeypatch.setenv(MEMORY_SHARE_VARIABLE, "1")
    monkeypatch.setenv(ASSIGNED_GPU, "")
    with fake_cuda.present(devices=4) as gpu:
        yield gpu


def find_place(name="gpu"):
    """Return the index of this process's GPU, and the fraction that it plans with."""
    device = pick_device(name)
    return device.index, round(get_gpu_memory_budget(device) / fake_cuda.gpu.total_memory, 2)


def places_of(count, at_once, name="gpu"):
    return run_in_processes([lambda held: find_place(name)] * count, at_once, lambda *how: None)


def read_summary(folder):
    return json.loads((folder / "summary.json").read_text())


@pytest.mark.parametrize(
    ("free", "count", "at_once", "expected"),
    [
        pytest.param([1, 1, 1, 1], 4, 4, [(0, 1), (1, 1), (2, 1), (3, 1)], marks=pytest.mark.slow),
        ([1, 1, 1, 1], 6, 6, [(0, 0.5), (1, 0.5), (2, 1), (3, 1), (0, 0.5), (1, 0.5)]),
        ([1, 1, 1, 1], 2, 64, [(0, 1), (1, 1)]),
        ([0.02, 0.97, 0.6, 0.99], 4, 4, [(1, 0.5), (3, 1), (2, 0.6), (1, 0.5)]),
        ([0, 0, 0, 0], 2, 2, [(0, 1), (1, 1)]),
        ([0.3], 2, 2, [(0, 0.5), (0, 0.5)]),
    ],
)
def test_jobs_take_the_least_busy_gpu_and_their_share(gpus, free, count, at_once, expected):
    gpus.free = free
    assert places_of(count, at_once) == expected


def test_jobs_with_an_index_share_that_gpu():
    assert places_of(2, 2, "gpu:3") == [(3, 0.5)] * 2


def test_auto_takes_the_assigned_gpu(monkeypatch):
    monkeypatch.setattr("fedlocal.utils.machine.device._resolve_auto_device", lambda: "gpu")
    assert places_of(2, 2, "auto") == [(0, 1), (1, 1)]


def test_a_job_takes_the_gpu_that_has_become_free():
    last_began = get_context("fork").Event()

    def long(held):
        return last_began.wait(60) and find_place()

    def last(held):
        last_began.set()
        return find_place()

    jobs = [long, long, lambda held: find_place(), long, last]
    assert [gpu for gpu, _ in run_in_processes(jobs, 4, lambda *how: None)] == [0, 1, 2, 3, 2]


def test_an_idle_gpu_comes_before_a_second_job_on_another():
    pool = GpuPool([1.0] * 4, 6)
    assert pool.choose_share(one for one in pool.shares[1:] if one.gpu != 2).gpu == 2


def test_a_gpu_that_cannot_be_queried_gets_no_job(monkeypatch):
    def query(gpu):
        if gpu == 0:
            raise RuntimeError("CUDA error: CUDA-capable device(s) is/are busy or unavailable")
        return 1, 1

    monkeypatch.setattr(torch.gpu, "mem_get_info", query)
    assert places_of(2, 2) == [(1, 1), (2, 1)]


def test_the_parent_never_queries_a_gpu(monkeypatch):
    parent = os.getpid()
    for name in ("device_count", "mem_get_info"):
        real = getattr(torch.gpu, name)
        monkeypatch.setattr(
            torch.gpu,
            name,
            lambda *given, real=real: real(*given) if os.getpid() != parent else 1 / 0,
        )
    assert places_of(2, 2) == [(0, 1), (1, 1)]


def test_jobs_run_if_the_query_dies(monkeypatch):
    monkeypatch.setattr(processes, "measure_free_gpu_fractions", lambda: os._exit(1))
    assert places_of(2, 2) == [(None, 0.5)] * 2


@pytest.mark.parametrize(("worker", "expected"), [(1, (0, 0.5)), (3, (2, 1)), (6, (1, 0.5))])
def test_workers_of_joblib_divide_the_gpus(monkeypatch, worker, expected):
    process = SimpleNamespace(name=f"LokyProcess-{worker}")
    monkeypatch.setattr(hydra_job, "current_process", lambda: process)
    hydra_job._assign_joblib_gpu(OmegaConf.create({"n_jobs": 6}), "gpu")
    assert find_place() == expected


@pytest.mark.parametrize("launcher", ["local", pytest.param("stacked", marks=pytest.mark.slow)])
def test_a_sweep_uses_all_gpus_and_has_the_results_of_one(cli, here, launcher):
    sweep = "-m", *QUICK, "device=gpu", "seed=0,1,2,3", f"hydra/launcher={launcher}"
    assert cli(*sweep, "hydra.launcher.n_jobs=4", "hydra.sweep.dir=four").code == 0
    found = [read_summary(here / f"four/{job}") for job in range(4)]
    assert [one["device"] for one in found] == [f"gpu:{index}" for index in range(4)]
    cli(*QUICK, "device=gpu", "seed=3", "hydra.run.dir=one")
    assert found[3]["train_loss"] == pytest.approx(read_summary(here / "one")["train_loss"])


def test_a_run_puts_nothing_on_other_gpus(gpus, cli, monkeypatch):
    monkeypatch.setenv(ASSIGNED_GPU, "2 1.0")
    assert cli(*QUICK, "device=gpu", "runtime.program=recorded", "uplink=qsgd").code == 0
    assert gpus.touched == {2} and gpus.count["replays"]


@pytest.mark.parametrize(
    "how",
    ["resume", *(pytest.param(one, marks=pytest.mark.slow) for one in ("command", "assigned"))],
)
def test_a_run_resumes_on_another_gpu(gpus, cli, here, monkeypatch, how):
    cli(*QUICK, "device=gpu:1", "rounds=4", "hydra.run.dir=whole")
    monkeypatch.setenv(ASSIGNED_GPU, "1 1.0")
    cli(*QUICK, "device=gpu" if how == "assigned" else "device=gpu:1", "hydra.run.dir=run")
    monkeypatch.setenv(ASSIGNED_GPU, "3 1.0")
    gpus.reset()
    given = [*QUICK, "hydra.run.dir=run"] if how == "command" else ["resume=run"]
    outcome = cli(*given, "rounds=4", *["device=gpu:3"] * (how != "assigned"))
    assert "resuming after round 2" in outcome.out and gpus.touched == {3}, outcome
    resumed, whole = read_summary(here / "run"), read_summary(here / "whole")
    assert (resumed["device"], resumed["params_sha256"]) == ("gpu:3", whole["params_sha256"])


def test_simulate_resumes_on_another_gpu(tmp_path):
    def train(rounds, device, **given):
        return fedlocal.simulate(model, clients, method, rounds, device=device, **given).params

    model, clients, method = nn.Linear(5, 3), ragged.ragged_clients(), strategies.scaffold(0.1, 2)
    kept = {"resume": tmp_path, "checkpoint": fedlocal.Checkpointing(every=1)}
    train(2, "gpu:1", **kept)
    rounds = []
    resumed = train(4, "gpu:2", on_round=lambda *given: rounds.append(1), **kept)
    assert len(rounds) == 2
    assert resumed.device.index == 2 and torch.equal(resumed, train(4, "gpu:2"))


def test_a_sweep_resumes_on_another_gpu_and_stays_one_group(cli, here):
    cli("-m", *QUICK, "device=gpu:1", "seed=0,1", "hydra.sweep.dir=sweep")
    (here / "sweep/1/summary.json").unlink()
    assert "1 of 2 runs are in" in cli("resume=sweep", "device=gpu:2").out
    runs = read_runs([here / "sweep"])
    assert [run.summary["device"] for run in runs] == ["gpu:1", "gpu:2"]
    assert [group.size for group in group_runs(runs)] == [2]


def test_a_sweep_over_gpus_keeps_them_apart(cli, here):
    cli("-m", *QUICK, "device=gpu:0,gpu:1", "hydra.sweep.dir=sweep")
    groups = group_runs(read_runs([here / "sweep"]))
    assert [group.label for group in groups] == ["device=gpu:0", "device=gpu:1"]
    assert "1 of 1 runs are in" in cli("resume=sweep", "device=gpu:2").out
    assert len(group_runs(read_runs([here / "sweep"]))) == 1


@pytest.mark.parametrize(("first", "second"), [("cpu", "gpu:1"), ("gpu:1", "cpu")])
def test_a_run_does_not_move_between_the_cpu_and_a_gpu(cli, first, second):
    cli(*QUICK, f"device={first}", "hydra.run.dir=run")
    line = cli("resume=run", f"device={second}").refused
    assert f"(it has device={first})" in line.replace("'", "")
    again = cli(*QUICK, f"device={second}", "hydra.run.dir=run")
    assert again.code == 2 and f"device: {first} -> {second}" in again.err
