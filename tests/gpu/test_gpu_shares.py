"""Which GPU and how much of it a process gets, on Flower's engine and under torchrun."""

import gc
import os
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.distributed as dist

import fedlocal
from fedlocal.builders.run import build
from fedlocal.flower.engine import engine as engines
from fedlocal.flower.engine import gpus as gpu_needs
from fedlocal.flower.engine import runtime
from fedlocal.flower.engine.engine import Engine
from fedlocal.flower.engine.gpus import ALL_GPUS_VISIBLE_ENV, GpuMemoryEstimate, assign_gpus
from fedlocal.flower.engine.shared import JobFolder
from fedlocal.rounds.progress import initial_progress
from fedlocal.runs import ranks as rank_start
from fedlocal.runs.loop import ActiveRun
from fedlocal.runs.trainers import SlotTrainer
from fedlocal.runtime import distributed
from fedlocal.runtime.distributed import set_up_ranks
from fedlocal.runtime.groups import GPU_SHARE, get_step_memory_budget
from fedlocal.settings.compose import compose
from fedlocal.settings.errors import ConfigError
from fedlocal.utils.machine.device import (
    ASSIGNED_GPU,
    AUTO_IS_CPU,
    MEMORY_SHARE_VARIABLE,
    get_gpu_memory_budget,
    pick_device,
)
from fedlocal.vectors.trees import leaves
from tests.support import fake_cuda
from tests.support.data.streamed_sets import write_images
from tests.support.problems import ragged
from tests.support.runs import final, held
from tests.support.strategies_in_conf import strategy_of

CUDA = torch.device("cuda:0")


@pytest.fixture(autouse=True)
def machine(monkeypatch):
    """Return a function that gives the machine a number of CUDA devices; it has 64 cores."""
    monkeypatch.setenv(MEMORY_SHARE_VARIABLE, "1")
    monkeypatch.setattr(engines, "_count_usable_cores", lambda: 64)
    return lambda cards: monkeypatch.setattr(torch.cuda, "device_count", lambda: cards)


def told(engine):
    """Return the numbers that Flower is given, by the first and last word of their keys."""
    pairs = (one.split("=") for one in engine.federation_config().split())
    return {key.split("-")[0] + " " + key.split("-")[-1]: float(value) for key, value in pairs}


def started_and_placed(engine):
    """Return the actors that Flower starts, and those for which Ray has room."""
    numbers = told(engine)
    share, cards = float(np.float32(numbers["client gpus"])), numbers["init gpus"]
    started = min(numbers["init cpus"] // numbers["client cpus"], int(cards / share))
    return started, cards * (10_000 // int(share * 10_000)) if share < 1 else cards // share


@pytest.mark.parametrize("cards", [1, 2, 3, 8])
def test_every_node_gets_a_share(machine, cards):
    machine(cards)
    for nodes in range(1, 65):
        engine = assign_gpus(Engine(nodes), "auto", CUDA)
        started, room = started_and_placed(engine)
        # No GPU has more actors than an equal division gives it.
        assert started == min(nodes, engines.MAX_ACTORS) <= room < started + cards
        assert float(engine.environment[MEMORY_SHARE_VARIABLE]) == pytest.approx(
            1 / (room / cards + 1)
        )
        assert not engine.environment.keys() & ALL_GPUS_VISIBLE_ENV


def test_shares_are_for_the_actors_that_the_cores_allow(machine):
    machine(1)
    assert assign_gpus(Engine(100, cpus=16), "cuda", CUDA).gpus == 0.25


@pytest.mark.parametrize(
    ("gpus", "actors", "memory"), [(0.1, 8, 0.1), (0.25, 8, 0.2), (0.6, 2, 0.5), (2, 1, 0.5)]
)
def test_a_given_share_stays_and_no_actor_waits(machine, gpus, actors, memory, caplog):
    machine(2)
    engine = assign_gpus(Engine(8, gpus=gpus), "auto", CUDA)
    started, room = started_and_placed(engine)
    assert engine.gpus == gpus and started == actors <= room
    assert float(engine.environment[MEMORY_SHARE_VARIABLE]) == memory and not caplog.text


def test_an_index_names_the_same_gpu_in_every_process(machine, caplog):
    machine(4)
    engine = assign_gpus(Engine(4), "cuda:1", torch.device("cuda:1"))
    assert (engine.gpus, told(engine)["init gpus"]) == (0.25, 1)
    assert engine.environment == {MEMORY_SHARE_VARIABLE: "0.2"} | ALL_GPUS_VISIBLE_ENV
    assert assign_gpus(Engine(4, gpus=2), "cuda:1", torch.device("cuda:1")).gpus == 1
    assert caplog.messages == ["runtime.gpus=2 counts as 1: all nodes use device=cuda:1"]


@pytest.mark.extended
def test_ray_reads_the_variable_that_keeps_gpus_visible():
    from ray._private.accelerators import nvidia_gpu

    assert nvidia_gpu.NOSET_CUDA_VISIBLE_DEVICES_ENV_VAR in ALL_GPUS_VISIBLE_ENV


@pytest.mark.parametrize(
    ("name", "environment"), [("cpu", {}), ("mps", {MEMORY_SHARE_VARIABLE: "0.25"})]
)
def test_devices_that_ray_does_not_count(machine, name, environment, caplog):
    machine(2)
    engine = assign_gpus(Engine(3), name, torch.device(name))
    assert engine.federation_config() == Engine(3, gpus=0.0).federation_config()
    assert engine.environment == environment and not caplog.text
    assert assign_gpus(Engine(3, gpus=0.5), "auto", torch.device(name)) == engine
    assert caplog.messages == [
        f"runtime.gpus=0.5 has no effect: with device=auto the nodes train on {name}"
    ]


def test_nodes_without_a_gpu_warn_or_are_refused(machine, caplog):
    machine(1)
    assert assign_gpus(Engine(gpus=0), "auto", CUDA).gpus == 0
    assert "hides the GPUs from the nodes, which train on the CPU" in caplog.text
    with pytest.raises(ConfigError, match=r"device=cuda needs one; use runtime\.gpus=null"):
        assign_gpus(Engine(gpus=0), "cuda", CUDA)


@pytest.mark.parametrize("gpus", [3, 1.5, 1e-5])
def test_a_share_that_ray_cannot_give_is_refused(machine, gpus):
    machine(2)
    with pytest.raises(ConfigError, match=f"up to this machine's 2, got {gpus}"):
        assign_gpus(Engine(gpus=gpus), "auto", CUDA)


@pytest.mark.extended
def test_the_command_passes_the_share_to_the_engines_processes(gpu, cli, monkeypatch):
    def submit_job(self, job):
        raise ConfigError(f"share {job.environment[MEMORY_SHARE_VARIABLE]}")

    monkeypatch.setattr(JobFolder, "submit_job", submit_job)
    outcome = cli("runtime=flower", "runtime.supernodes=3", "device=gpu", "dataset=synthetic")
    assert outcome.err == "fedlocal: share 0.25\n"


def test_groups_follow_the_share(gpu, monkeypatch):
    device = torch.device("gpu:0")
    whole = get_step_memory_budget(device)
    monkeypatch.setenv(MEMORY_SHARE_VARIABLE, "0.25")
    assert (get_gpu_memory_budget(device), get_step_memory_budget(device)) == (
        gpu.total_memory // 4,
        whole // 4,
    )


@pytest.mark.parametrize(
    ("name", "cards", "indices"),
    [
        ("auto", 1, [0, 0, 0]),
        ("auto", 2, [0, 1, 0]),
        ("cuda", 4, [0, 1, 2]),
        ("cuda:1", 4, [1, 1, 1]),
    ],
)
def test_ranks_take_the_gpus_in_turn(machine, monkeypatch, name, cards, indices):
    machine(cards)
    monkeypatch.delenv(AUTO_IS_CPU)
    current, touched = [], set()
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.accelerator, "set_device_index", current.append)
    monkeypatch.setattr(torch, "zeros", lambda n, device: touched.add(device) or torch.ones(n))
    for rank in range(3):
        monkeypatch.setenv("LOCAL_RANK", str(rank))
        assert pick_device(name) == current[-1] == torch.device("cuda", indices[rank])
    assert touched <= {*current}


@pytest.mark.parametrize(
    ("uuids", "via", "share"), [("abc", CUDA, 1), ("aab", "cpu", 0.5), ("abb", "cpu", 1)]
)
@pytest.mark.parametrize("last_host", ["", "other-"])
def test_ranks_that_share_a_gpu_do_without_nccl(machine, monkeypatch, uuids, via, share, last_host):
    def gather(cards, own):
        cards[:] = [own is True or own.removesuffix("a") + uuid for uuid in uuids]
        if own is not True and via == CUDA:
            cards[-1] = last_host + cards[-1]

    machine(1)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: SimpleNamespace(uuid="a"))
    monkeypatch.setattr(dist, "get_world_size", lambda: len(uuids))
    monkeypatch.setattr(dist, "get_rank", lambda: 0)
    started = []
    monkeypatch.setattr(distributed, "CREATED_GROUPS", {})
    monkeypatch.setattr(dist, "is_nccl_available", lambda: True)
    for name in ("init_process_group", "new_group"):
        monkeypatch.setattr(dist, name, lambda backend, **_: started.append(backend) or backend)
    monkeypatch.setattr(dist, "all_gather_object", gather)
    distributed.join_process_group()
    ranks, group = set_up_ranks(CUDA), "nccl" if via == CUDA else None
    assert (ranks.exchange_device, ranks.group) == (torch.device(via), group) and set_up_ranks(
        CUDA
    ) == ranks
    assert ranks.keeps_updates_on_device == (via == CUDA and not last_host)
    assert started == [*filter(None, ["gloo", group])]
    assert float(os.environ[MEMORY_SHARE_VARIABLE]) == share


@pytest.mark.extended
def test_a_rank_gets_the_first_ones_state_on_its_own_gpu(gpu, monkeypatch, tmp_path):
    def from_first(value):
        if not isinstance(value, tuple):
            return value
        sent.append(value)
        return sent[0]

    sent, strategy = [], strategy_of("scaffold")
    monkeypatch.setattr(rank_start, "broadcast_from_rank_zero", from_first)
    sim, other = (ragged.simulation(strategy, rounds=2, device=f"gpu:{k}") for k in range(2))
    first = ActiveRun(SlotTrainer(sim), initial_progress(sim)._replace(state=final(sim)))
    dist.init_process_group("gloo", init_method=f"file://{tmp_path}/met", rank=0, world_size=1)
    try:
        rank_start.broadcast_run_start(first, [], result_on_all_ranks=False)
        second = rank_start.receive_run_start(other, [], result_on_all_ranks=False)
    finally:
        dist.destroy_process_group()
    for one, device in ((sent[0], "cpu"), (first, "gpu:0"), (second, "gpu:1")):
        assert {str(t.device) for t in leaves(held(one.progress.state))} == {device}


GB = 1 << 30


@pytest.mark.parametrize(("setting", "cards"), [("gpu", 4), ("gpu:2", 1)])
@pytest.mark.parametrize(("worker", "per_card"), [(3 * GB, 7), (7 * GB, 3), (30 * GB, 1)])
def test_a_gpu_gets_the_workers_that_fit(setting, cards, worker, per_card, caplog):
    with fake_cuda.present(devices=4):
        engine = assign_gpus(
            Engine(100), setting, torch.device("gpu:2"), GpuMemoryEstimate(worker, 3 * GB)
        )
    assert started_and_placed(engine) == (cards * per_card, cards * per_card)
    assert engine.supernodes == 100 and f"starts {per_card} worker" in caplog.text
    # A batch of clients and its CUDA graph take only what the worker's data leave.
    batches = 2 * GPU_SHARE * float(engine.environment[MEMORY_SHARE_VARIABLE]) * 24 * GB
    assert per_card * batches == pytest.approx(max(21 * GB - per_card * worker, 0))


def test_workers_that_fit_keep_their_equal_shares(gpu, caplog):
    device = torch.device("gpu:0")
    assert assign_gpus(Engine(3), "gpu", device, GpuMemoryEstimate(GB, GB)) == assign_gpus(
        Engine(3), "gpu", device
    )
    assert not caplog.text


def test_a_given_share_that_does_not_fit_warns(gpu, caplog):
    engine = assign_gpus(
        Engine(8, gpus=0.125), "gpu", torch.device("gpu:0"), GpuMemoryEstimate(5 * GB, GB)
    )
    assert engine.actors == 8 and "8 workers on a GPU whose memory may hold only 4" in caplog.text


@pytest.mark.extended
def test_the_engine_of_a_parallel_job_stays_within_its_share(monkeypatch):
    monkeypatch.setenv(ASSIGNED_GPU, "2 0.5")
    with fake_cuda.present(devices=4):
        engine = assign_gpus(Engine(9), "gpu", pick_device("gpu"), GpuMemoryEstimate(3 * GB, GB))
        assert (engine.actors, engine.num_gpus) == (3, 1)
        assert engine.environment.items() >= ALL_GPUS_VISIBLE_ENV.items()
        for name, value in engine.environment.items():
            monkeypatch.setenv(name, value)
        # As in a worker: the 2 GB that are left of 12 hold a batch and its graph for three.
        assert pick_device("gpu") == torch.device("gpu:2")
        assert get_step_memory_budget(torch.device("gpu:2")) == pytest.approx(2 * GB / 6)


@pytest.mark.extended
def test_the_estimate_has_the_data_and_covers_a_run(gpu, monkeypatch):
    monkeypatch.setattr(gpu_needs, "CONTEXT_BYTES", 0)
    gc.collect()
    before = gpu.used
    line = "dataset.flat=false model=cnn K=2 H=1 rounds=1 batch_size=256 evaluate.batch_size=256"
    sim = build(compose(f"{line} runtime.executor=sequential device=gpu").cfg).strategy_simulation
    needs = gpu_needs.estimate_gpu_memory(sim, 1)
    gpu.reset()
    final(sim)
    assert sim.objective.x.nbytes < gpu.peak - before <= needs.worker_bytes - before
    assert needs.worker_bytes - before < 4 * (gpu.peak - before)


@pytest.mark.extended
def test_streamed_images_do_not_count(gpu, here):
    write_images(here / "images")
    line = "dataset=imagefolder dataset.path=images dataset.size=6 K=2 partition=iid device=gpu"

    def estimate(more):
        gc.collect()
        return gpu_needs.estimate_gpu_memory(
            build(compose(f"{line} {more}").cfg).strategy_simulation, 1
        ).non_worker_bytes

    assert estimate("batch_size=2 dataset.stream=true") < estimate("batch_size=2")


@pytest.mark.extended
@pytest.mark.parametrize("strategy", ["scaffold", "tests.gpu.test_gpu_shares.Plain"])
def test_the_command_limits_the_workers(gpu, cli, monkeypatch, strategy):
    def run_job(self, config, composed, engine, *others):
        raise ConfigError(f"{engine.actors} workers")

    monkeypatch.setattr(runtime.SharedEngine, "run_job", run_job)
    given = "runtime=flower", "runtime.supernodes=100", "K=100", "partition=iid", "device=gpu"
    # The contexts of the command, the server and 21 workers leave less than another one of 24 GB.
    assert cli(*given, f"strategy={strategy}").err.endswith("fedlocal: 21 workers\n")


class Plain(fedlocal.Method):
    def train(self, client, message):
        return {}

    def aggregate(self, server, replies):
        pass
