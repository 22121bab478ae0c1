"""By default, every GPU that a job may use has one node and one worker, and no node lacks a client.

A run stores that number and keeps it on any machine.
"""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import numpy as np
import pytest
import torch

from fedlocal import read_runs
from fedlocal.flower.engine import engine as engines
from fedlocal.flower.engine.engine import MAX_ACTORS, Engine
from fedlocal.flower.engine.gpus import assign_gpus, choose_num_nodes
from fedlocal.flower.node.build import clear_node_caches
from fedlocal.jobs.provenance import load_origin, save_origin
from fedlocal.report.selection.groups import group_runs
from fedlocal.utils.files.reading import read_json
from fedlocal.utils.machine.device import ASSIGNED_GPU, MEMORY_SHARE_VARIABLE
from tests.support import fake_cuda

CUDA = torch.device("cuda:0")
QUICK = "runtime=flower", "dataset=synthetic", "model=logistic", "K=4", "H=1", "device=gpu"


@pytest.fixture(autouse=True)
def many_cores(monkeypatch):
    monkeypatch.setenv(MEMORY_SHARE_VARIABLE, "1")
    monkeypatch.setattr(engines, "_count_usable_cores", lambda: 64)


@pytest.fixture
def run_on(cli, here, engine_in_process):
    """Return a function that runs a command on a machine with a number of GPUs."""

    def run(cards, *arguments):
        clear_node_caches()
        with fake_cuda.present(devices=cards):
            outcome = cli(*arguments)
        assert outcome.code == 0, outcome.err
        return outcome.out + outcome.err

    return run


def test_each_default_node_has_a_worker_and_no_share_is_left(monkeypatch, caplog):
    rng = np.random.default_rng(0)
    for _ in range(500):
        cards, clients = int(rng.integers(1, 17)), int(rng.integers(1, 60))
        setting, assigned = rng.choice(["auto", "cuda", "cuda:0"]), rng.choice(["", "", "0 0.5"])
        usable = 1 if assigned or setting == "cuda:0" else cards
        share, room = [(None, usable), (1, usable), (0.4, 2 * usable), (0.25, 4 * usable)][
            rng.integers(4)
        ]
        if usable > 1 and rng.random() < 0.2:
            share, room = 2, usable // 2
        monkeypatch.setattr(torch.cuda, "device_count", lambda cards=cards: cards)
        monkeypatch.setenv(ASSIGNED_GPU, assigned)
        engine = Engine(None, gpus=share)
        nodes = choose_num_nodes(engine, setting, CUDA, clients)
        placed = assign_gpus(replace(engine, supernodes=nodes), setting, CUDA)
        assert nodes == min(clients, room) and placed.actors == min(nodes, MAX_ACTORS)
        assert (placed.gpus, placed.num_gpus) == (share or 1, usable)
    assert not caplog.text


@pytest.mark.parametrize(
    ("device", "gpus", "nodes"), [("cpu", None, 2), ("cuda", 0, 2), ("mps", None, 1)]
)
def test_nodes_for_which_ray_reserves_no_gpu(monkeypatch, device, gpus, nodes):
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 8)
    assert choose_num_nodes(Engine(None, gpus=gpus), "auto", torch.device(device), 100) == nodes


def test_the_workers_that_flower_serves_cover_all_gpus(monkeypatch):
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 8)
    monkeypatch.setattr("os.process_cpu_count", lambda: 64)
    placed = assign_gpus(Engine(64), "auto", CUDA)
    with ThreadPoolExecutor() as threads:
        assert (placed.actors, placed.gpus) == (threads._max_workers, 0.25)


def test_too_few_cores_for_the_gpus_warn(monkeypatch, caplog):
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 8)
    assert assign_gpus(Engine(8, cpus=16), "auto", CUDA).actors == 4
    assert caplog.messages == [
        "Flower's engine uses 4 of the 8 GPUs, because each worker needs runtime.cpus=16 of the"
        " job's CPU cores"
    ]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("cards", "assigned", "more", "nodes"),
    [
        (3, "", "seed=0", 3),
        (8, "", "seed=0", 4),
        (3, "1 0.5", "seed=0", 1),
        (3, "", "runtime.supernodes=2", 2),
    ],
)
def test_the_command_and_the_server_agree(
    run_on, here, engine_in_process, monkeypatch, cards, assigned, more, nodes
):
    monkeypatch.setenv(ASSIGNED_GPU, assigned)
    assert f"nodes: {nodes} on" in run_on(cards, *QUICK, "rounds=1", more, "hydra.run.dir=run")
    assert [(one.supernodes, one.actors) for one in engine_in_process] == [(nodes, nodes)]
    assert load_origin(here / "run").config["runtime"]["supernodes"] == nodes


@pytest.mark.extended
@pytest.mark.parametrize("command", [("resume=run",), (*QUICK, "hydra.run.dir=run")])
def test_a_resume_on_another_machine_keeps_the_nodes(run_on, here, engine_in_process, command):
    method = "strategy=vrl_sgd"
    run_on(3, *QUICK, method, "rounds=4", "hydra.run.dir=whole")
    run_on(3, *QUICK, method, "rounds=2", "hydra.run.dir=run")
    assert "keeps" not in run_on(1, *command, method, "rounds=4")
    assert [one.supernodes for one in engine_in_process] == [3, 3, 3]
    whole, resumed = (read_json(here / name / "summary.json") for name in ("whole", "run"))
    assert resumed["params_sha256"] == whole["params_sha256"]


@pytest.mark.extended
def test_a_run_with_the_former_default_keeps_its_two_nodes(run_on, here, engine_in_process):
    run_on(1, *QUICK, "rounds=1", "runtime.supernodes=2", "hydra.run.dir=run")
    origin = load_origin(here / "run")
    origin.overrides.remove("runtime.supernodes=2")
    save_origin(here / "run", origin)
    run_on(1, "resume=run", "rounds=2")
    assert [(one.supernodes, one.gpus) for one in engine_in_process] == [(2, 0.5)] * 2


@pytest.mark.extended
def test_reports_separate_only_stated_numbers_of_nodes(run_on, here):
    def count_rows(folder):
        return len(group_runs(read_runs([here / folder])))

    sweep = "-m", *QUICK, "rounds=1"
    run_on(1, *sweep, "seed=0", "hydra.sweep.dir=moved")
    assert "1 of 2 runs are in" in run_on(3, *sweep, "seed=0,1", "hydra.sweep.dir=moved")
    configs = [load_origin(here / "moved" / job).config for job in "01"]
    assert [one["runtime"]["supernodes"] for one in configs] == [1, 3]
    run_on(1, *sweep, "runtime.supernodes=1,3", "hydra.sweep.dir=stated")
    assert (count_rows("moved"), count_rows("stated")) == (1, 2)


@pytest.mark.extended
def test_real_arrivals_name_the_number_of_nodes_that_they_need(gpu, cli):
    refusal = cli(*QUICK, "strategy=fedasync", "runtime.arrivals=real").err
    assert "has 1 node; give K=1, or on Flower's engine runtime.supernodes=4" in refusal
