"""What a step costs on the simulated clock by the number of its examples."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

import fedlocal
from fedlocal import (
    Clients,
    Clock,
    Deadline,
    Ledger,
    Pareto,
    ShiftedExponential,
    load_ledger,
    replay,
)
from fedlocal.rounds.clock import Trace
from fedlocal.rounds.ledger import save_ledger
from strategies import async_local_sgd, local_sgd

pytestmark = pytest.mark.extended

FREE = Clock(seconds_per_step=0.1, latency_seconds=0.0, bandwidth_bytes=float("inf"))
LAWS = (
    "constant",
    "exponential",
    Pareto(2.5),
    ShiftedExponential(0.5),
    Trace(((0.1, 0.2, 0.3), (0.4, 0.5, 0.6))),
)


def copies() -> Clients:
    """Batches of 4 of one's own 8 examples; the middle client holds 16 of others, and draws 8."""
    x = torch.randn(32, 3, generator=torch.Generator().manual_seed(0))
    own = [np.arange(0, 8), np.arange(8, 16), np.arange(16, 24)]
    chunks = ((own[0],), (own[1], np.r_[own[0], own[2]]), (own[2],))
    return Clients(x, (x[:, 0] > 0).long(), chunks, np.full(3, 8.0))


def simulate(clock=FREE, strategy=None, batch_size=4, **options):
    strategy = strategy or local_sgd(0.1, 5)
    given = {"batch_size": batch_size, "clock": clock, "device": "cpu", "progress": False}
    return fedlocal.simulate(nn.Linear(3, 2), copies(), strategy, 3, **given, **options)


def seconds(result) -> list[float]:
    return [row["sim_seconds"] for row in result.history]


def test_a_step_on_three_batches_takes_three_times_as_long():
    # Of 5 steps of 0.1 seconds.
    assert seconds(simulate()) == pytest.approx([1.5, 3.0, 4.5])
    assert simulate().ledger.examples.tolist() == [4, 12, 4]
    # 24 examples in batches of at most 10.
    assert seconds(simulate(batch_size=10)) == pytest.approx([1.2, 2.4, 3.6])
    assert seconds(simulate(batch_size=24)) == pytest.approx([0.5, 1.0, 1.5])
    # A full batch is one step.
    assert seconds(simulate(batch_size=0)) == pytest.approx([0.5, 1.0, 1.5])


def test_larger_batches_cost_what_their_examples_do():
    clock = replace(FREE, seconds_per_example=0.01)
    lengths = {size: seconds(simulate(clock, batch_size=size))[0] for size in (4, 8, 0)}
    # Of 12, 24 and 24 examples.
    assert lengths == pytest.approx({4: 5 * 0.22, 8: 5 * 0.34, 0: 5 * 0.34})
    each = replace(FREE, seconds_per_step=0, seconds_per_example=[0.03, 0.01])
    assert seconds(simulate(each))[0] == pytest.approx(5 * 0.12)


@pytest.mark.parametrize("law", LAWS, ids=str)
def test_every_law_is_one_of_steps_on_so_many_examples(law):
    clients, steps = np.arange(3), np.array([3, 4, 5])
    clock = Clock(law, seconds_per_step=[0.2, 0.1], spread=0.5)
    plain = clock.compute_seconds(clients, steps, 1, seed=2)
    larger = clock.on_batches(np.array([8, 32, 80]), 32).compute_seconds(clients, steps, 1, seed=2)
    assert larger / plain == pytest.approx([1, 1, 2.5])
    each = replace(clock, seconds_per_example=0.01).on_batches(np.array([8, 32, 80]), 32)
    found = each.compute_seconds(clients, steps, 1, seed=2)
    assert found / plain == pytest.approx([0.28 / 0.2, 0.42 / 0.1, 1.0 / 0.2])


def test_a_deadline_leaves_time_for_fewer_large_steps():
    late = Deadline(0.45, "partial")
    result = simulate(deadline=late)
    assert [record.steps.tolist() for record in result.ledger.records] == [[4, 1, 4]] * 3


def test_a_client_with_larger_batches_arrives_less_often():
    result = simulate(strategy=async_local_sgd(0.1, 5))
    arrivals = np.concatenate([record.clients for record in result.ledger.records])
    # By 2.0 seconds, each after 0.5, and the middle one after 1.5.
    assert np.bincount(arrivals).tolist() == [4, 1, 4]


def test_a_replayed_run_takes_as_long_as_one_under_that_clock(tmp_path):
    here = simulate()
    save_ledger(here.ledger, tmp_path / "ledger.npz")
    ledger = load_ledger(tmp_path / "ledger.npz")
    for clock in (FREE, Clock("exponential", 0.3), replace(FREE, seconds_per_example=0.01)):
        there = seconds(simulate(clock))
        assert replay(ledger, clock, 0) == pytest.approx(there, rel=1e-12)
    with pytest.raises(ValueError, match="examples in each step, which the ledger does not"):
        replay(Ledger(ledger.records), replace(FREE, seconds_per_example=0.01), 0)
