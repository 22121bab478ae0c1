"""The number of lanes changes no bit, whatever the timings, the memory and the checks decide."""

import json
import logging
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

import fedlocal
import strategies
from fedlocal import Vmapped
from fedlocal.rounds import synchronous
from fedlocal.rounds.client.monitors import TraceStatus
from fedlocal.runtime import lane_pool, vmapped
from fedlocal.runtime.lane import Lane
from fedlocal.slots import compress
from fedlocal.slots.period import Epochs
from fedlocal.vectors import running_sums
from fedlocal.vectors.trees import leaves
from tests.support import fake_cuda
from tests.support.choices import sample

METHODS = "fedavg", "vrl_sgd", "scaffold", "double_compression"


def train(lanes, sizes=(8,) * 6, strategy=None, width=1, layer=None, rounds=3, **given):
    torch.manual_seed(0)
    clients = [(torch.randn(size, 5), torch.randint(3, (size,))) for size in sizes]
    model = nn.Sequential(nn.Linear(5, 6), layer or nn.Tanh(), nn.Linear(6, 3))
    runtime = Vmapped(width, program="recorded", lanes=lanes)
    given |= {"runtime": runtime, "device": "gpu", "progress": False}
    strategy = strategy or strategies.scaffold(0.1, 2)
    return fedlocal.simulate(model, clients, strategy, rounds, 4, **given)


def assert_same_bits(one, other):
    tensors = [[*leaves((run.params, run.client_states))] for run in (one, other)]
    assert all(a.cpu().equal(b.cpu()) for a, b in zip(*tensors, strict=True))
    assert [row["local_loss"] for row in one.history] == [r["local_loss"] for r in other.history]


def count_lanes(result):
    words = result.executor.partition(" lanes;")
    return int(words[0].split()[-1]) if words[1] else 1


@pytest.mark.extended
@pytest.mark.parametrize("seed", sample(range(40), 8))
def test_any_number_of_lanes_gives_the_bits_of_one(gpu, monkeypatch, seed):
    rng = np.random.default_rng(seed)
    name = rng.choice(METHODS)
    strategy = getattr(strategies, name)(lr=0.1, period=int(rng.integers(1, 12)))
    is_partial = name in ("fedavg", "scaffold")
    if is_partial and rng.random() < 0.7:
        strategy = replace(strategy, period=Epochs(1))
    if name == "fedavg" and rng.random() < 0.5:
        strategy = replace(strategy, uplink=compress.QSGD(4))
    if rng.random() < 0.5:
        # Uploads are then added to running sums.
        monkeypatch.setattr(running_sums, "MAX_STACK_ELEMENTS", 100)
        monkeypatch.setattr(running_sums, "BLOCK", 100)
    case = {
        "sizes": rng.integers(4, 40, rng.integers(6, 10)).tolist(),
        "strategy": strategy,
        "width": int(rng.choice([1, 1, 2])),
        "layer": nn.Dropout(0.3) if rng.random() < 0.5 else None,
        "participation": 0.8 if is_partial else 1.0,
    }
    many = train(int(rng.integers(2, 7)), **case)
    assert count_lanes(many) > 1
    assert_same_bits(many, train(1, **case))


@pytest.mark.parametrize("crowded", [False, True])
def test_timing_chooses_the_lanes(crowded):
    with fake_cuda.present(crowded=crowded):
        result = train(None)
        assert count_lanes(result) == (1 if crowded else 6)
        assert_same_bits(result, train(1))


@pytest.fixture
def events(monkeypatch):
    """The beginning and the end of each group, as its first position in the cohort."""
    found, original = [], vmapped._train_group

    def watched(*given):
        row = int(given[-1].rows[0])
        found.append(("begin", row))
        stepped = yield from original(*given)
        return stepped._replace(end=lambda: found.append(("end", row)) or stepped.end())

    monkeypatch.setattr(vmapped, "_train_group", watched)
    return found


def test_the_longest_begin_first_and_few_uploads_wait(gpu, events):
    sizes = [4] * 20 + [400] + [8] * 3
    train(
        3, sizes, strategies.fedavg(0.1, epochs=1), rounds=4, on_round=lambda *_: events.append(0)
    )
    # Round 3 is not checked.
    _, first, last, _ = (place for place, event in enumerate(events) if event == 0)
    third = events[first + 1 : last]
    for kind in ("begin", "end"):
        assert [row for one, row in third if one == kind] == [20, 21, 22, 23, *range(20)]
    pending = np.cumsum([1 if kind == "begin" else -1 for kind, _ in third])
    assert 3 <= pending.max() < 2 * 3


def test_unequal_clients_take_no_padded_step(gpu):
    counts = []
    sizes = 4, 8, 40, 12, 100

    def count(*_):
        counts.append(gpu.count["replays"])

    train(3, sizes, strategies.fedavg(0.1, epochs=1), rounds=4, on_round=count)
    assert counts[2] - counts[1] == sum(sizes) // 4


@pytest.mark.parametrize("first_wrong_round", [1, 4])
def test_a_difference_beside_others_is_never_committed(gpu, monkeypatch, caplog, first_wrong_round):
    expected, deal = train(1, rounds=5), lane_pool.LanePool._deal

    def disturbed(pool, tasks, lanes):
        for stepped in deal(pool, tasks, lanes):
            if len(lanes) > 1 and pool._status.round_number >= first_wrong_round:
                stepped.local.x[0, 0] *= 1 + 2**-22
            yield stepped

    monkeypatch.setattr(lane_pool.LanePool, "_deal", disturbed)
    with caplog.at_level(logging.WARNING):
        result = train(3, rounds=5)
    assert caplog.text.count(f"one lane from round {first_wrong_round} on") == 1
    assert count_lanes(result) == 1
    assert_same_bits(result, expected)


class AddsInAnyOrder(nn.Module):
    def forward(self, h):
        terms = h.repeat(1, 20) * torch.linspace(0, 0.1, 120, device=h.device)
        return h.index_add(1, torch.arange(120, device=h.device) % 6, terms)


@pytest.mark.extended
def test_kernels_that_vary_on_one_lane_keep_their_lanes():
    with fake_cuda.present(atomic=True):
        one, many = (train(lanes, layer=AddsInAnyOrder()) for lanes in (1, 3))
        assert count_lanes(many) == 3 and not one.params.equal(many.params)
        torch.testing.assert_close(one.params.cpu(), many.params.cpu())


class Noisy(fedlocal.slots.Correction):
    """It draws from torch's generator before and after the local steps."""

    def init(self, x):
        return torch.zeros_like(x)

    def begin(self, state, start, control, gradient):
        return state + torch.rand(()).item()

    def correct(self, grad, x, state, view):
        return grad + 0.01 * state

    def end(self, state, *_):
        return state * torch.rand(()).item(), ()


def test_unkeyed_randomness_uses_one_lane(gpu):
    strategy = replace(strategies.fedavg(0.1, 2), correction=Noisy())
    result = train(3, strategy=strategy)
    assert count_lanes(result) == 1 and gpu.count["replays"]
    assert_same_bits(result, train(1, strategy=strategy))


def test_lanes_are_added_only_with_headroom(gpu, monkeypatch):
    lanes = []
    for room in (1, 10, 100):
        gpu.reset()
        monkeypatch.setattr(lane_pool, "measure_available_gpu_bytes", lambda _, n=room: n * 20_000)
        lanes.append(count_lanes(train(6, rounds=1)))
    assert lanes[0] == 1 < lanes[1] < lanes[2] == 6


@pytest.mark.extended
@pytest.mark.parametrize("failing_call", [3, 7, 12, 22])
def test_after_running_out_of_memory_fewer_lanes_train_the_rest(gpu, monkeypatch, failing_call):
    expected, launch, calls = train(1), Lane.launch, []

    def failing(lane, *given):
        launch(lane, *given)
        calls.append(lane)
        if len(calls) == failing_call:
            raise torch.OutOfMemoryError("CUDA out of memory")

    monkeypatch.setattr(Lane, "launch", failing)
    result = train(4)
    assert count_lanes(result) == 2
    assert_same_bits(result, expected)


@pytest.mark.extended
@pytest.mark.parametrize("is_summed", [False, True])
def test_lanes_that_are_given_up_free_their_memory(gpu, monkeypatch, is_summed):
    if is_summed:
        monkeypatch.setattr(running_sums, "MAX_STACK_ELEMENTS", 100)
    begin_round = TraceStatus.begin_round

    def fill_memory(status, number, *given, **named):
        if number == 3:
            # Too little for the results of eight lanes.
            gpu.capacity = gpu.used + 2 * size
        begin_round(status, number, *given, **named)

    layer = nn.Sequential(nn.Linear(6, 5000), nn.Tanh(), nn.Linear(5000, 6))
    size = sum(one.nbytes for one in layer.parameters())
    case = {"sizes": (8,) * 8, "strategy": strategies.fedavg(0.01, 2), "layer": layer, "rounds": 5}
    expected = train(1, **case)
    monkeypatch.setattr(TraceStatus, "begin_round", fill_memory)
    result = train(8, **case)
    gpu.capacity = float("inf")
    assert 1 <= count_lanes(result) < 8 and "captured" in result.executor
    assert_same_bits(result, expected)


def test_a_round_whose_states_are_replaced_is_not_repeated(gpu, monkeypatch):
    def failing(*_):
        raise torch.OutOfMemoryError("CUDA out of memory")

    monkeypatch.setattr(running_sums, "MAX_STACK_ELEMENTS", 100)
    monkeypatch.setattr(synchronous, "apply_uploads", failing)
    with pytest.raises(torch.OutOfMemoryError, match=r"runtime\.lanes=1 needs less"):
        train(4)


def test_one_lane_without_memory_fails(gpu, monkeypatch):
    def failing(*_):
        raise torch.OutOfMemoryError("CUDA out of memory")

    monkeypatch.setattr(Lane, "launch", failing)
    with pytest.raises(torch.OutOfMemoryError):
        train(4)


def test_a_lane_that_is_not_awaited_is_a_race(gpu, monkeypatch):
    monkeypatch.setattr(Lane, "join", lambda lane: None)
    with pytest.raises(fake_cuda.RaceError):
        train(3)


@pytest.mark.parametrize("lanes", [0, 17, 2.0, "2", True])
def test_a_bad_number_of_lanes_is_refused(lanes):
    with pytest.raises(ValueError, match=r"lanes must be .*; null \(None\) chooses"):
        Vmapped(lanes=lanes)


@pytest.mark.extended
def test_a_run_resumes_on_another_number_of_lanes(gpu, cli, here):
    job = "device=gpu", "K=4", "H=2", "runtime.program=recorded", "runtime.executor=sequential"
    cli(*job, "rounds=5", "runtime.lanes=1", "hydra.run.dir=whole")
    first = cli(*job, "rounds=2", "hydra.run.dir=run")
    assert "execution: 4 clients train separately, on 4 lanes;" in first.out
    assert "resuming after round 2" in cli("resume=run", "rounds=5", "runtime.lanes=2").out
    resumed, whole = (
        json.loads((here / one / "summary.json").read_text()) for one in ("run", "whole")
    )
    assert "on 2 lanes" in resumed["executor"]
    assert resumed["params_sha256"] == whole["params_sha256"]
