"""A part of a round is traced again only for sizes that its operations depend on."""

from collections import Counter
from dataclasses import replace

import pytest
import torch
from torch import nn

from fedlocal import Loop, Vmapped, simulate
from fedlocal.rounds.run_state import LocalState, Upload
from fedlocal.runtime.tracing import trace
from fedlocal.slots.mixing.partial import PartialMean
from fedlocal.slots.period import Epochs, StepPeriod
from strategies import fedavg, mime, streaming_diloco

pytestmark = pytest.mark.extended

PERIODS = StepPeriod((3, 4, 5, 6), at=(1, 2, 3))


@pytest.fixture
def traces(monkeypatch):
    """Count the traces of `begin`, `step` and `end`, which are told apart by their results."""
    counts, record = Counter(), trace.trace_function

    def counting(function, trees):
        graph, result = record(function, trees)
        is_step = isinstance(result, LocalState)
        counts["step" if is_step else "end" if isinstance(result[1], Upload) else "begin"] += 1
        return graph, result

    monkeypatch.setattr(trace, "trace_function", counting)
    return counts


def trained(strategy, sizes, runtime, rounds=4, **options):
    with torch.random.fork_rng():
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(5, 6), nn.Dropout(0.2), nn.Linear(6, 3))
        clients = [(torch.randn(n, 5), torch.randint(3, (n,))) for n in sizes]
    options |= {"batch_size": 4, "device": "cpu", "dtype": torch.float64, "progress": False}
    return simulate(model, clients, strategy, rounds, runtime=runtime, **options).params


@pytest.mark.parametrize("options", [{}, {"personal": ["2"], "personal_steps": 1}])
def test_unequal_clients_share_the_trace_of_a_step(traces, options):
    strategy = fedavg(0.1, Epochs(1))
    trained(strategy, (8, 12, 16, 20), Vmapped(1, program="recorded"), rounds=2, **options)
    # `end` gives the optimizer all step sizes of a round.
    assert traces == {"begin": 1, "step": 1, "end": 4}


@pytest.mark.parametrize("size", [1, 2])
def test_a_changing_period_does_not_trace_the_model_again(traces, size):
    # Mime takes a full gradient in `begin`.
    trained(mime(0.1, PERIODS), (8, 8), Vmapped(size, program="recorded"))
    assert traces == {"begin": 1, "step": 1, "end": 4}


def test_only_the_step_is_traced_for_each_batch_size(traces):
    trained(fedavg(0.1, 2), (2, 3, 4), Vmapped(1, program="recorded"), rounds=2)
    assert traces == {"begin": 1, "step": 3, "end": 1}


@pytest.mark.parametrize("size", [1, 3])
def test_a_shared_trace_reads_the_number_of_steps(size):
    strategy = replace(streaming_diloco(0.01, 6, fragments=2, delay=1), period=Epochs(1))
    assert isinstance(strategy.mixing, PartialMean) and strategy.mixing.delay == 1
    loop, recorded = (
        trained(strategy, (8, 12, 20), runtime)
        for runtime in (Loop(), Vmapped(size, program="recorded"))
    )
    assert torch.allclose(loop, recorded, rtol=0, atol=1e-12)
