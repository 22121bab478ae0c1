"""Sweeps on Flower's real engine. Each start of it takes half a minute."""

import random
import signal
import time

import psutil
import pytest
import torch
from safetensors.torch import load_file

from fedlocal.runs.checkpoints.private_resume import count_rounds_in_metrics
from fedlocal.utils.files.reading import read_json
from tests.support.flower.one_worker import assert_same_results
from tests.support.flower.stateful_code import (
    SINGLE_USE,
    read_facts,
    read_hashes,
    write_stateful_code,
)
from tests.support.host_cuda.build import build_driver

pytestmark = pytest.mark.integration

OWN_MODEL = "model=own", "model._target_=nets.build"
START = "starting Flower's engine"
QUICK = "-m", "dataset=synthetic", "K=4", "H=2", "hydra.sweep.dir=there"

# Reports the GPU memory that a process holds when it builds a job's model, and its peak so far.
GPU_MODEL = """
import os, torch
from mine import report


def build(input_shape, num_classes, job):
    held = torch.cuda.memory_reserved()
    report(process=os.getpid(), job=job, held=held, peak=torch.cuda.max_memory_reserved())
    return torch.nn.Sequential(
        torch.nn.Linear(input_shape[0], 50_000), torch.nn.Linear(50_000, num_classes)
    )
"""


def finish(process, code=0):
    out, err = process.communicate(timeout=900)
    assert process.returncode == code, out + err
    return out


def test_a_sweep_starts_one_engine_and_has_the_bits_of_one_process(start, cli, here):
    jobs = *QUICK, "strategy=vrl_sgd,fedavg", "uplink=topk", "rounds=3", "model.batch_norm=true"
    out = finish(start(*jobs, "runtime=flower"))
    assert out.count(START) == 1 and out.index(START) < out.index("round 1/3")
    assert out.count("round 3/3  loss") == 2
    # Each node trains two clients in one batch.
    assert cli(*jobs, "runtime.clients_per_batch=2", "hydra.sweep.dir=here").code == 0
    assert read_hashes(here / "there") == read_hashes(here / "here")
    assert len({*read_hashes(here / "there")}) == 2
    for job in "01":
        names = [
            {path.name for path in (here / side / job).iterdir()} for side in ("here", "there")
        ]
        assert names[0] == names[1]


@pytest.mark.slow
def test_more_nodes_than_actors_import_the_users_files_anew(start, here):
    write_stateful_code(here)
    jobs = *QUICK, "runtime=flower", "runtime.supernodes=4", *OWN_MODEL, "rounds=2"
    out = finish(start(*jobs, "strategy=vrl_sgd", "+model.tag=a,b,c"))
    first, *later = read_hashes(here / "there")
    assert out.count(START) == 1 and later == [first] * 2


@pytest.mark.slow
def test_a_job_starts_with_the_threads_of_a_new_process(start, here):
    write_stateful_code(here)
    jobs = *QUICK, "runtime=flower", "strategy=mine.Mine", "+strategy.act=threads", "rounds=1"
    assert finish(start(*jobs, "seed=0,1")).count(START) == 1
    assert read_facts(here) == [{"threads": 1}] * 2


@pytest.mark.slow
def test_a_file_that_an_actor_cannot_import_again_gets_a_new_engine(start, here):
    write_stateful_code(here)
    (here / "late.py").write_text(SINGLE_USE)
    jobs = *QUICK, "runtime=flower", "strategy=mine.Mine", "+strategy.act=import", "rounds=2"
    out = finish(start(*jobs, "name=a,b"))
    assert out.count(START) == 2 and "late cannot be imported again: the name is taken" in out
    first, second = read_hashes(here / "there")
    assert first == second


@pytest.mark.slow
def test_a_hang_and_a_dead_actor_fail_only_if_they_recur(start, here):
    write_stateful_code(here)
    acts = "+strategy.act=first,hang,die_once,die,last"
    jobs = *QUICK, "runtime=flower", "strategy=mine.Mine", "rounds=2", acts
    process = start(*jobs, "runtime.timeout_seconds=40")
    out, err = process.communicate(timeout=900)
    finished = sorted(path.parent.name for path in here.glob("there/*/summary.json"))
    assert finished == ["0", "2", "4"] and process.returncode == 1, out + err
    assert len({*read_hashes(here / "there")}) == 1 and out.count(START) == 6
    assert "still waiting for site 0 after 30 s" in out
    assert "site 0 sent no reply within 40 s" in (here / "there/1/error.txt").read_text()
    assert "worker process has died" in (here / "there/3/error.txt").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_an_interrupted_sweep_leaves_no_process_and_resumes(start, here, number):
    jobs = *QUICK, "strategy=vrl_sgd", "seed=0,1,2", "rounds=30", "dtype=float64"
    process = start(*jobs, "runtime=flower")
    while not (here / "there/1/checkpoint/state.pt").exists():
        assert process.poll() is None, process.communicate()
        time.sleep(0.02)
    children = psutil.Process(process.pid).children(recursive=True)
    process.send_signal(number)
    process.communicate(timeout=60)
    _, alive = psutil.wait_procs(children, timeout=20)
    assert len(children) > 5 and not [one for one in alive if one.status() != "zombie"]
    assert not (here / "there/1/summary.json").exists()
    assert finish(start("resume=there")).count(START) == 1
    finish(start(*jobs, "runtime=flower", "hydra.sweep.dir=whole"))
    assert read_hashes(here / "there") == read_hashes(here / "whole")


@pytest.mark.slow
def test_a_job_releases_its_gpu_memory(start, here, tmp_path):
    (tmp_path / "driver").mkdir()
    environment = build_driver(tmp_path / "driver")
    write_stateful_code(here)
    (here / "wide.py").write_text(GPU_MODEL)
    jobs = *QUICK, "runtime=flower", "device=cuda", "model=own", "model._target_=wide.build"
    process = start(*jobs, "rounds=1", "+model.job=0,1,2", "runtime.supernodes=2", **environment)
    out = finish(process)
    assert out.count(START) == 1 and "nodes: 2 on cuda" in out
    at_start = {}
    for facts in read_facts(here):
        if facts["job"] > 0 and facts["process"] != process.pid:
            at_start.setdefault((facts["process"], facts["job"]), facts)
    # The server and an actor for each node; a model has 14 MB.
    assert len(at_start) >= 4
    assert all(facts["held"] < 14e6 < facts["peak"] for facts in at_start.values())


@pytest.mark.slow
def test_a_gpu_gets_one_node_unless_it_is_hidden(start, here, tmp_path):
    (tmp_path / "driver").mkdir()
    environment = build_driver(tmp_path / "driver")
    jobs = *QUICK, "runtime=flower", "rounds=1", "runtime.gpus=null,0"
    finish(start(*jobs, **environment))
    summaries = [read_json(here / "there" / job / "summary.json") for job in "01"]
    assert [one["node_devices"] for one in summaries] == [["cuda:0 (Host GPU)"], ["cpu", "cpu"]]
    assert [one["config"]["runtime"]["supernodes"] for one in summaries] == [1, 2]


@pytest.mark.slow
def test_nodes_on_a_gpu_send_sums(start, here, tmp_path):
    (tmp_path / "driver").mkdir()
    environment = build_driver(tmp_path / "driver")
    # Four updates of this model are too large to stack.
    large = "dataset=digits", "model.hidden=[15000]", "strategy=vrl_sgd", "lr=0.01", "rounds=3"
    jobs = *QUICK, *large, "runtime=flower", "runtime.gpus=0.5", "runtime.send_sums=true,false"
    assert finish(start(*jobs, **environment)).count(START) == 1
    summed, single = (load_file(here / "there" / job / "model.safetensors") for job in "01")
    torch.testing.assert_close(summed, single)
    # Two nodes add the updates in another order than the server.
    assert len({*read_hashes(here / "there")}) == 2


@pytest.mark.slow
def test_a_killed_worker_and_an_interrupt_change_no_bit_on_a_gpu(start, here, tmp_path):
    (tmp_path / "driver").mkdir()
    environment = build_driver(tmp_path / "driver")
    large = "model.hidden=[15000]", "strategy=vrl_sgd", "lr=0.01", "K=4", "H=2", "rounds=24"
    job = *large, "runtime=flower", "checkpoint.every=5"
    rng = random.Random(0)
    process = start(*job, "hydra.run.dir=run", **environment)

    def await_round(number):
        while count_rounds_in_metrics(here / "run") < number:
            assert process.poll() is None, process.communicate()
            time.sleep(0.01)
        time.sleep(rng.uniform(0, 0.1))

    await_round(rng.randint(6, 9))
    family = psutil.Process(process.pid).children(recursive=True)
    (worker,) = (one for one in family if one.name().startswith("ray::ClientApp"))
    worker.kill()
    await_round(rng.randint(16, 18))
    process.send_signal(signal.SIGINT)
    out, err = process.communicate(timeout=300)
    assert process.returncode == 130 and out.count(START) == 2, out + err
    assert "nodes: 1 on cuda" in out and "resuming after round" in out
    stopped = count_rounds_in_metrics(here / "run")
    assert f"interrupted after round {stopped} of 24" in err
    assert f"resuming after round {stopped}\n" in finish(start("resume=run", **environment))
    finish(start(*job, "hydra.run.dir=calm", **environment))
    assert_same_results(here / "run", here / "calm")


@pytest.mark.slow
@pytest.mark.parametrize("runtime", ["runtime", "runtime.inner"], ids=["in_turn", "on_the_engine"])
def test_jobs_that_share_a_model_compile_it_once(start, here, runtime):
    jobs = "-m", "model=logistic", "batch_size=8", "rounds=2", "hydra.sweep.dir=there"
    grid = "K=4,8", "H=2,5", "partition.alpha=1,10", "lr=0.1,0.05"
    engine = ("runtime=flower", "runtime.supernodes=1") * (runtime != "runtime")
    # Clients train alone, like a ResNet on a GPU; a batch has a graph for each number of them.
    plan = f"{runtime}.program=compiled", f"{runtime}.clients_per_batch=1"
    cache = here / "cache"
    out = finish(start(*jobs, *grid, *engine, *plan, TORCHINDUCTOR_CACHE_DIR=str(cache)))
    assert len(read_hashes(here / "there")) == 16 and "uncompiled" not in out
    # Torch adds a file for each graph that it does not find there.
    assert len([*cache.glob("fxgraph/*/*/*")]) == 1
