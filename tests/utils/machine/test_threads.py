import threading
from contextlib import nullcontext

import numpy as np
import pytest
import torch
from torch import nn

from fedlocal import Loop, Vmapped, simulate
from fedlocal.runtime import execution_plan, groups, vmapped
from fedlocal.runtime.round_parts import split_into_step_ranges
from fedlocal.slots.period import Epochs
from fedlocal.utils.machine.threads import (
    TASKS_AHEAD_PER_THREAD,
    TaskCanceled,
    iterate_in_parallel,
    raise_if_canceled,
    run_in_parallel,
)
from strategies import fedavg, scaffold
from tests.support.large_cohorts import as_if_large

SIZES = (41, 33, 33, 30, 18, 12, 12, 9, 7, 5)


@pytest.fixture
def two_threads():
    before = torch.get_num_threads()
    torch.set_num_threads(2)
    yield
    torch.set_num_threads(before)


def clients(sizes=SIZES):
    rng = torch.Generator().manual_seed(1)
    return [
        (torch.randn(n, 3, generator=rng), torch.randint(0, 2, (n,), generator=rng)) for n in sizes
    ]


def model():
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(3, 5), nn.Tanh(), nn.Linear(5, 2))


def trained(runtime, strategy, data=None):
    return simulate(
        model(), data or clients(), strategy, rounds=3, batch_size=5, runtime=runtime,
        dtype=torch.float64, device="cpu", progress=False,
    )  # fmt: skip


@pytest.mark.extended
@pytest.mark.each_value(keep=["fedavg-3-recorded", "fedavg-None-direct"])
@pytest.mark.parametrize("program", ["direct", "recorded"])
@pytest.mark.parametrize("size", [None, 3, 1])
@pytest.mark.parametrize(
    "strategy", [fedavg(0.1, epochs=1), scaffold(0.1, 4)], ids=["fedavg", "scaffold"]
)
def test_clients_with_different_numbers_of_steps(program, size, strategy):
    expected = trained(Loop(), strategy).params
    ours = trained(Vmapped(clients_per_batch=size, program=program), strategy).params
    assert torch.allclose(ours, expected, rtol=0, atol=1e-12)


def test_every_client_is_in_the_batch_as_long_as_it_has_steps():
    rng = np.random.default_rng(0)
    for _ in range(200):
        counts = np.sort(rng.integers(1, 12, rng.integers(1, 20)))[::-1].tolist()
        taken, end = [0] * len(counts), 0
        for steps, group, masked in split_into_step_ranges(counts):
            assert steps.start == end < steps.stop
            end = steps.stop
            present = range(len(counts))[group]
            assert masked == any(counts[row] < end for row in present)
            for row in present:
                taken[row] += min(counts[row], end) - min(counts[row], steps.start)
        assert taken == counts


@pytest.fixture(params=["stacked", "streamed"])
def cohort(request):
    with as_if_large() if request.param == "streamed" else nullcontext():
        yield


def test_few_tasks_are_begun_before_their_results_are_read(two_threads):
    begun = []
    results = iterate_in_parallel([lambda n=n: begun.append(n) or n for n in range(20)])
    for read, result in enumerate(results):
        assert result == read and len(begun) <= read + 2 * TASKS_AHEAD_PER_THREAD
    assert len(begun) == 20


@pytest.mark.extended
def test_groups_on_threads_give_the_bits_of_one_after_another(monkeypatch, two_threads, cohort):
    monkeypatch.setattr(execution_plan, "MIN_THREADED_FLOPS", 0)
    monkeypatch.setattr(groups, "MIN_FLOPS_PER_OP", 0)
    names = set()

    def noted(tasks):
        def named(task):
            names.add(threading.current_thread().name)
            return task()

        return iterate_in_parallel([lambda task=task: named(task) for task in tasks])

    monkeypatch.setattr(vmapped, "iterate_in_parallel", noted)
    runtime = Vmapped(clients_per_batch=3, program="recorded")
    strategy = scaffold(0.1, Epochs(1))
    ours = trained(runtime, strategy)
    assert "in parallel threads" in ours.executor
    assert threading.current_thread().name not in names
    monkeypatch.setattr(vmapped, "iterate_in_parallel", lambda tasks: [task() for task in tasks])
    assert torch.equal(ours.params, trained(runtime, strategy).params)


@pytest.mark.extended
def test_models_that_cannot_be_traced_run_one_after_another(monkeypatch, two_threads):
    monkeypatch.setattr(execution_plan, "MIN_THREADED_FLOPS", 0)
    monkeypatch.setattr(groups, "MIN_FLOPS_PER_OP", 0)
    inside = []

    class Branching(nn.Linear):
        def forward(self, x):
            assert not inside, "two threads are in one model"
            inside.append(1)
            try:
                return super().forward(x if x.sum() > 0 else 2 * x)
            finally:
                inside.pop()

    def run(runtime):
        with torch.random.fork_rng():
            torch.manual_seed(0)
            model = Branching(3, 2)
        return simulate(
            model, clients(), fedavg(0.1, epochs=1), rounds=2, batch_size=5, runtime=runtime,
            dtype=torch.float64, device="cpu", progress=False,
        )  # fmt: skip

    ours = run(Vmapped(program="recorded"))
    assert "in parallel threads" not in ours.executor
    assert torch.allclose(ours.params, run(Loop()).params, rtol=0, atol=1e-12)


def test_an_error_ends_the_other_tasks(two_threads):
    ended = []

    def fails():
        raise ValueError("first")

    def waits():
        try:
            while True:
                raise_if_canceled()
        except TaskCanceled:
            ended.append("second")
            raise

    with pytest.raises(ValueError, match="first"):
        run_in_parallel([fails, waits, waits])
    assert ended
    assert torch.get_num_threads() == 2
    raise_if_canceled()
