"""One captured step serves a whole run, and a step that cannot be captured never ends one."""

import gc
import logging
from collections import Counter
from dataclasses import replace
from functools import cache, partial
from math import ceil

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

import fedlocal
import strategies
from fedlocal import CrossEntropy, Vmapped
from fedlocal.api import prepare
from fedlocal.api.definition import Algorithm, Environment, Observation, Problem
from fedlocal.models import gpt
from fedlocal.rounds.simulation import init_run_state
from fedlocal.rounds.single_round import run_single_round
from fedlocal.runtime.lane import Lane, _is_replay_close
from fedlocal.runtime.round_parts import split_clients_into_fixed_sizes
from fedlocal.runtime.tracing import layer_updates
from fedlocal.runtime.tracing.backends import BackendSelector
from fedlocal.runtime.tracing.traced_function import TracedFunction
from fedlocal.slots.period import Epochs
from fedlocal.vectors.trees import leaves, scan, tree_map
from tests.support import fake_cuda
from tests.support.choices import sample
from tests.support.problems import ragged
from tests.support.runs import final, held
from tests.support.strategies_in_conf import one_of_each, strategy_of

CAPTURED = "recorded and captured as a CUDA graph"
RECORDED = Vmapped(program="recorded")
DEVICES = "gpu", "cpu"
BASIC = "fedavg", "scaffold"
KINDS = one_of_each("inner", "correction", "companion")
OTHERS = [one for one in KINDS if one.id not in BASIC]


def captured(step, device="gpu:0"):
    """Return a function that takes these steps on one lane."""
    traced, lane = TracedFunction(step, BackendSelector("recorded", 1)), Lane(torch.device(device))

    def take_steps(state, per_step, shared):
        with torch.accelerator.device_index(torch.device(device).index):
            program, _ = traced.prepare_step((state, per_step[0], shared))
            turns = lane.take_steps(program, state, per_step, shared)
            with pytest.raises(StopIteration) as stop:
                while True:
                    next(turns)
        return stop.value.value

    return take_steps


STEPS = {
    "in place": lambda s, row, c: (s[0] + row * c, s[1] * 2),
    "swapped": lambda s, row, c: (s[1], s[0]),
    "previous value": lambda s, row, c: (s[0] - row, s[0]),
    "one result twice": lambda s, row, c: (s[0] + row, s[0] + row),
    "read after the update": lambda s, row, c: (s[0] + row, s[1] + s[0] * c),
    "transposed operand": lambda s, row, c: (s[0] + s[0].T, s[1]),
    "transposed result": lambda s, row, c: ((s[0] + row).T, s[1].T),
    "a row as operand": lambda s, row, c: (s[0] + s[0][0], s[1] * s[1][:, :1]),
    "other arguments": lambda s, row, c: (row, c),
}


@pytest.mark.parametrize("name", STEPS)
def test_replays_equal_the_steps_and_change_no_argument(gpu, name):
    replayed, results = captured(STEPS[name]), []
    for steps in (3, 1, 130):
        host = (torch.rand(2, 2), torch.rand(2, 2)), torch.rand(steps, 2, 2), torch.rand(2, 2)
        arguments = tree_map(lambda t: t.to("gpu"), host)
        results.append((replayed(*arguments), scan(STEPS[name], *host)))
        assert all(a.cpu().equal(b) for a, b in zip(leaves(arguments), leaves(host), strict=True))
    for ours, expected in results:
        torch.testing.assert_close(tree_map(torch.Tensor.cpu, ours), expected, rtol=0, atol=0)
    assert (gpu.count["captures"], gpu.count["replays"]) == (1, 1 + 134)


def test_an_update_is_written_in_place(gpu):
    ones = torch.ones(1, 5, device="gpu")
    step = captured(lambda x, row, _: (x[0] + row[0]).unsqueeze(0))
    assert step(ones, ones[None], ()).tolist() == [[2] * 5]
    (graph,) = gpu.graphs
    # Two more select the row and count the step.
    assert graph.work["kernels"] == 1 + 2


def test_a_graph_on_the_second_gpu(gpu):
    doubled = captured(lambda x, row, _: x * 2 + row, "gpu:1")
    for value in (1.0, 5.0):
        x = torch.full((2,), value, device="gpu:1")
        assert doubled(x, x.new_ones(2, 2), ()).tolist() == [4 * value + 3] * 2
    assert gpu.count["captures"] == 1 and fake_cuda.current_device() == 0


def test_a_constant_that_gets_other_memory_is_captured_again(gpu, monkeypatch):
    constant, one = torch.ones(2, device="gpu"), torch.ones(1, 2, device="gpu")
    step = captured(lambda x, row, _: x + constant)
    assert step(one[0], one, ()).tolist() == [2, 2]
    # As `parameter.data = ...` does.
    constant.held = torch.full((2,), 5.0)
    assert step(one[0], one, ()).tolist() == [6, 6]


def test_a_graph_whose_replay_is_wrong_is_not_used(gpu, monkeypatch, caplog):
    expected = simulate(ragged.small_model(), "cpu")
    monkeypatch.setattr(fake_cuda.Graph, "replay", lambda graph: None)
    found = simulate(ragged.small_model(), "gpu")
    torch.testing.assert_close(found.params.cpu(), expected.params, rtol=0, atol=1e-12)
    assert "runs without one: its replay gives different results" in caplog.text


def test_noise_that_adam_amplifies_in_a_few_entries_keeps_the_graph(gpu):
    before, expected = torch.zeros(100), torch.full((100,), 0.001)
    assert _is_replay_close(torch.cat([-expected[:8], expected[8:]]), expected, before)
    assert not _is_replay_close(1.1 * expected, expected, before)
    assert not _is_replay_close(expected, before, before)


@pytest.mark.extended
def test_weights_that_a_model_converts_to_another_memory_format(gpu):
    class ChannelsLast(nn.Conv2d):
        def forward(self, x):
            return nn.functional.conv2d(x, self.weight.to(memory_format=torch.channels_last))

    layers = ChannelsLast(2, 2, 2, bias=False), ChannelsLast(2, 3, 2, bias=False), nn.Flatten()
    clients = [(torch.randn(4, 2, 3, 3), torch.arange(4) % 3)] * 2
    given = {"runtime": Vmapped(1, program="recorded"), "progress": False}
    run = partial(fedlocal.simulate, nn.Sequential(*layers), clients, strategies.fedavg(), 1)
    ours, theirs = (run(device=device, **given) for device in DEVICES)
    torch.testing.assert_close(ours.params.cpu(), theirs.params)


@pytest.mark.extended
def test_a_changed_python_value_is_noticed(gpu):
    line = WithLine(lambda h: h * factors[0])
    factors, strategy = [1.0], strategies.fedavg(0.1, 2)
    sim = ragged.simulation(strategy, RECORDED, model=line, device="gpu")
    state = run_single_round(sim, init_run_state(sim))[0]
    factors[0] = 2.0
    run_single_round(sim, state)
    assert "differ in round 2; round 1 may be affected" in sim.runner.about


def test_a_number_on_the_host_is_read_in_every_step(gpu):
    factor, one = torch.tensor(2.0), torch.ones(1, 2, device="gpu")
    traced = TracedFunction(lambda x, row, _: x * factor, BackendSelector("recorded", 1))
    assert traced.prepare_step((one[0], one[0], ()))[0].obstacle == ON_HOST
    assert traced.scan(one[0], one, ()).tolist() == [2, 2]
    factor.fill_(3.0)
    assert traced.scan(one[0], one, ()).tolist() == [3, 3]


@pytest.mark.extended
@pytest.mark.parametrize("name", sample([*BASIC, *OTHERS], 50, keep=["ditto"]))
def test_a_run_by_replays_has_the_numbers_of_the_cpu(gpu, name):
    ours, theirs = (ragged.simulation(strategy_of(name), RECORDED, 2, device=d) for d in DEVICES)
    assert_close(final(ours), final(theirs))
    assert gpu.count["replays"] and CAPTURED in ours.runner.about


@pytest.fixture
def by_layer(monkeypatch):
    """Treat layers of a few entries as large; return the graphs whose update is split."""
    split, pieces = [], layer_updates._iter_layer_segments
    monkeypatch.setattr(layer_updates, "LARGE_LAYER", 2)
    monkeypatch.setattr(layer_updates, "MIN_WRITE_SHARE", 0)
    monkeypatch.setattr(
        layer_updates, "_iter_layer_segments", lambda *given: split.append(1) or pieces(*given)
    )
    return split


@pytest.mark.extended
@pytest.mark.each_value(keep=["fedavg-1"])
@pytest.mark.parametrize("size", [1, None])
@pytest.mark.parametrize(
    "name",
    [*BASIC, *(pytest.param(*one.values, id=one.id, marks=pytest.mark.slow) for one in OTHERS)],
)
def test_an_update_by_layer_has_the_numbers_of_the_cpu(gpu, by_layer, name, size):
    runtime = Vmapped(size, program="recorded")
    ours, theirs = (ragged.simulation(strategy_of(name), runtime, 2, device=d) for d in DEVICES)
    assert_close(final(ours), final(theirs))
    assert CAPTURED in ours.runner.about
    assert by_layer or name not in ("fedavg", "local_sgd", "scaffold", "vrl_sgd")


def joined(*parts):
    return torch.cat([part.reshape(-1) for part in parts])


# Each step with whether it is split. The state has 12 entries, and a row has 4.
LAYERS = {
    "small parts between": (lambda x, r, _: x - joined(r * 2, r[0], r[1], r + 1, r[:2]), True),
    "only large parts": (lambda x, r, _: x - joined(r * 2, r + 1, r * r), True),
    "a layer as a gradient": (lambda x, r, _: x - joined(r * 2, x[:4], x[4:8]), True),
    "a norm of the whole": (lambda x, r, _: x - (g := joined(r * 2, r + 1, r)) / g.norm(), False),
}


@pytest.mark.parametrize("name", LAYERS)
def test_an_update_by_layer_reads_no_overwritten_entry(gpu, by_layer, name):
    (step, is_split), x, rows = LAYERS[name], torch.rand(12), torch.rand(3, 4)
    found = captured(step)(x.to("gpu"), rows.to("gpu"), ())
    assert found.cpu().equal(scan(step, x, rows, ())) and gpu.count["replays"]
    assert bool(by_layer) == is_split


@pytest.mark.extended
@pytest.mark.parametrize(
    "between", [nn.ReLU, partial(nn.BatchNorm2d, 4), partial(nn.GroupNorm, 2, 4)]
)
def test_batched_convolutions_and_poolings(gpu, between):
    def run(device, runtime):
        torch.manual_seed(0)
        blocks = [(nn.Conv2d(n, 4, 3, padding=1), between(), nn.MaxPool2d(2)) for n in (2, 4)]
        model = nn.Sequential(*blocks[0], *blocks[1], nn.Flatten(), nn.Linear(24, 3)).double()
        clients = [(torch.randn(6, 2, 8, 12).double(), torch.randint(3, (6,))) for _ in range(3)]
        strategy = strategies.fedavg(0.1, 3)
        return fedlocal.simulate(model, clients, strategy, 2, 5, runtime=runtime, device=device)

    ours, theirs = run("gpu", RECORDED), run("cpu", "loop")
    assert ours.executor.startswith("vectorised") and CAPTURED in ours.executor
    found = {name: tensor.cpu() for name, tensor in ours.model.state_dict().items()}
    torch.testing.assert_close(found, dict(theirs.model.state_dict()), rtol=0, atol=1e-12)


def assert_close(ours, theirs):
    expected = [*leaves(held(theirs))]
    torch.testing.assert_close([t.cpu() for t in leaves(held(ours))], expected, rtol=0, atol=1e-12)


@pytest.mark.extended
@pytest.mark.parametrize("size", [None, 3, pytest.param(1, marks=pytest.mark.slow)])
@pytest.mark.parametrize("name", sample(["scaffold", "fednova"], 2))
def test_clients_with_unequal_steps_and_batches(gpu, name, size):
    strategy = replace(getattr(strategies, name)(0.05), period=Epochs(3))
    runtime = Vmapped(size, program="recorded")
    ours, theirs = (ragged.simulation(strategy, runtime, 4, 0.8, device=d) for d in DEVICES)
    assert_close(final(ours), final(theirs))
    graphs_by_lane = Counter(graph.pool for graph in gpu.graphs)
    assert 1 <= max(graphs_by_lane.values()) <= 3 and gpu.count["captures"] == len(gpu.graphs)


@pytest.mark.extended
@pytest.mark.parametrize("momentum", sample([0.1, None], 2))
def test_running_statistics(gpu, momentum):
    def run(device):
        torch.manual_seed(0)
        layers = [(nn.Linear(5, 5), nn.BatchNorm1d(5), Centered(5, momentum)) for _ in range(3)]
        model = nn.Sequential(*[layer for block in layers for layer in block])
        runtime = Vmapped(1, program="recorded")
        sim = ragged.simulation(strategies.fedavg(0.1, 3), runtime, 2, model=model, device=device)
        return final(sim)

    assert_close(*map(run, DEVICES))
    assert gpu.count["replays"] or momentum is None


class Centered(nn.BatchNorm1d):
    """It reads its statistics after they have changed."""

    def __init__(self, size, momentum):
        super().__init__(size, momentum=momentum)

    def forward(self, x):
        return super().forward(x) - 2 * self.running_mean


@given(st.integers(1, 300), st.integers(1, 300))
def test_batches_cover_each_client_once_with_little_waste(clients, widest):
    batches = [*split_clients_into_fixed_sizes(clients, widest)]
    assert [k for rows, _ in batches for k in range(clients)[rows]] == [*range(clients)]
    assert all(rows.stop - rows.start <= width for rows, width in batches)
    assert sum(width for _, width in batches) <= 1.125 * clients


@pytest.mark.extended
@pytest.mark.parametrize("alpha", sample([0.5, 0.1], 2))
@pytest.mark.parametrize("executor", ["auto", "sequential"])
def test_unequal_clients_need_three_graphs_and_few_further_steps(gpu, monkeypatch, executor, alpha):
    """Sizes as of CIFAR-10 among 100 clients, 10 in a round, one epoch in batches of 50."""
    shares = np.random.default_rng(0).dirichlet([alpha] * 100, 10)
    sizes = np.maximum((shares.sum(0) * 5000).astype(int), 10)
    clients = [(torch.randn(n, 8), torch.randint(10, (n,))) for n in sizes]
    # The default plan of a long run, of which the first rounds are counted.
    method = Algorithm(strategies.fedavg(epochs=1), 1000, 50, 0.1, 0)
    environment = Environment(Vmapped(executor=executor, lanes=1), "gpu")
    sim = prepare(Problem(nn.Linear(8, 10), clients), method, environment, Observation())
    sim, on_host, computed, counted = replace(sim, train=None), fake_cuda._on_host, [], 0

    def counting(operation, name, *given):
        if name == "_log_softmax":
            # Clients of the batch, each with up to 50 rows of 10 logits.
            computed.append(ceil(given[-2][0].numel() / 500))
        return on_host(operation, name, *given)

    monkeypatch.setattr(fake_cuda, "_on_host", counting)
    state = init_run_state(sim)
    # Only batches of several clients have widths and padding that vary from round to round.
    for _ in range(15 if executor == "auto" else 3):
        state, _, record = run_single_round(sim, state)
        counted += record.steps.sum()
    assert 1 <= gpu.count["captures"] <= (3 if executor == "auto" else 1)
    assert len({graph.pool for graph in gpu.graphs}) == 1
    assert counted <= sum(computed) <= 1.15 * counted


@pytest.mark.slow
def test_padded_texts_need_three_graphs_for_each_length(gpu):
    def run(device):
        torch.manual_seed(0)
        clients = []
        for count in (4, 6, 9, 12, 16, 22):
            ids, lengths = torch.randint(1, 9, (count, 65)), torch.randint(2, 40, (count, 1))
            targets = ids[:, 1:].masked_fill(torch.arange(64) >= lengths, -100)
            clients.append((ids[:, :-1], targets))
        model = gpt((64,), 9, 9, layers=1, heads=1, width=4).double()
        problem = Problem(model, clients, CrossEntropy(class_dim=-1, ignore_index=-100))
        method = Algorithm(strategies.fedavg(epochs=1), 3, 2)
        sim = prepare(problem, method, Environment(RECORDED, device), Observation())
        return final(sim), len(sim.objective.trimming.lengths) + 1

    (ours, lengths), (theirs, _) = map(run, DEVICES)
    assert_close(ours, theirs)
    assert 3 < gpu.count["captures"] <= 3 * lengths


@pytest.mark.extended
def test_graphs_are_freed_with_their_run(gpu):
    gc.collect()
    before = gpu.used
    result = simulate(ragged.small_model(), "gpu")
    gc.collect()
    assert gpu.count["captures"] and not gpu.graphs
    del result
    gc.collect()
    assert gpu.used == before


class WithLine(nn.Module):
    """A perceptron with one line that is right in plain PyTorch."""

    def __init__(self, line):
        super().__init__()
        self.first, self.last, self.line = nn.Linear(5, 8), nn.Linear(8, 3), line
        for parameter in self.parameters():
            nn.init.normal_(parameter, generator=torch.Generator().manual_seed(0))

    def forward(self, x):
        return self.last(self.line(self.first(x).tanh()))


def simulate(model, device, **given):
    strategy, clients = strategies.scaffold(0.1, 3), ragged.ragged_clients()
    given |= {"runtime": RECORDED, "device": device, "dtype": torch.float64, "progress": False}
    return fedlocal.simulate(model, clients, strategy, 3, 4, **given)


ON_HOST, NOT_RECORDED = "the step uses a tensor on the CPU", "they cannot be recorded"
LINES = {
    "zeros": (lambda h: h + torch.zeros(8).to(h.device), ON_HOST),
    "arange": (lambda h: h + torch.arange(8).to(h.device) / 8, ON_HOST),
    "list as index": (lambda h: h[:, [*range(8)]], CAPTURED),
    "list as tensor": (lambda h: h * torch.tensor([2.0] * 8, device=h.device), CAPTURED),
    "if": (lambda h: h.nan_to_num() if h.isnan().any() else h, NOT_RECORDED),
    "item": (lambda h: h / max(h.abs().max().item(), 1.0), NOT_RECORDED),
    "mask": (lambda h: h - h[h > -9].mean(), NOT_RECORDED),
    "svd": (lambda h: h / torch.linalg.svdvals(h.detach())[0], "waits for the GPU"),
    "number as tensor": (lambda h: h * torch.tensor(2.0), CAPTURED),
    "zeros on the device": (lambda h: h + torch.zeros(8, device=h.device), CAPTURED),
}


@pytest.mark.extended
@pytest.mark.parametrize("name", sample(LINES, 2))
def test_only_what_can_be_captured_is(gpu, name, caplog):
    line, about = LINES[name]
    ours, theirs = (simulate(WithLine(line), device) for device in DEVICES)
    torch.testing.assert_close(ours.params.cpu(), theirs.params, rtol=0, atol=1e-12)
    assert about in ours.executor and bool(gpu.count["captures"]) == (about == CAPTURED)
    assert "CUDA graph" not in caplog.text


def run_epochs():
    strategy = replace(strategies.scaffold(0.1, momentum=0.5), period=Epochs(3))
    sim = ragged.simulation(strategy, RECORDED, device="gpu")
    return [t.cpu() for t in leaves(held(final(sim)))], sim.runner.about


run_epochs_once = cache(run_epochs)


@pytest.mark.extended
@pytest.mark.parametrize("fails_at", [pytest.param(1, marks=pytest.mark.slow), 2])
@pytest.mark.parametrize("error", sample([AssertionError, torch.OutOfMemoryError], 2))
def test_a_failed_capture_warns_once_and_changes_no_bit(gpu, monkeypatch, caplog, error, fails_at):
    expected, add = run_epochs_once()[0], fake_cuda.Graph.add

    def failing(graph, *given):
        # After the state was written to.
        if gpu.count["captures"] == fails_at and graph.overwritten:
            raise error("operation not permitted when stream is capturing")
        return add(graph, *given)

    gpu.reset()
    monkeypatch.setattr(fake_cuda.Graph, "add", failing)
    with caplog.at_level(logging.WARNING):
        found, about = run_epochs()
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
    # One more capture makes torch's generator usable again.
    assert gpu.count["captures"] == fails_at + 1 and gc.isenabled()
    assert caplog.text.count("could not be captured as a CUDA graph") == 1
    assert about.endswith("without a CUDA graph: operation not permitted when stream is capturing")
