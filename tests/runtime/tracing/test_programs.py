"""Whatever runs a local step, the numbers are the same."""

import logging
from dataclasses import dataclass, replace

import pytest
import torch
from torch import nn

from fedlocal import Loop, Vmapped, simulate
from fedlocal.api import prepare
from fedlocal.api.definition import Algorithm, Environment, Observation, Problem
from fedlocal.models import lenet5
from fedlocal.objective import StepOptions
from fedlocal.rounds.simulation import init_run_state
from fedlocal.runtime.tracing import backends as program
from fedlocal.runtime.tracing import large_updates
from fedlocal.runtime.tracing.backends import compile_graph
from fedlocal.runtime.tracing.trace import trace_function
from fedlocal.slots import Correction
from fedlocal.vectors.trees import leaves
from strategies import diloco, local_sgd, scaffold
from tests.support.choices import sample
from tests.support.problems import ragged
from tests.support.problems.ragged import ragged_clients, small_model
from tests.support.runs import advanced, final, largest_difference, served
from tests.support.strategies_in_conf import one_of_each, strategy_of


@pytest.mark.extended
@pytest.mark.parametrize(
    "name",
    sample(
        one_of_each("inner", "correction", "uplink"),
        7,
        keep=["adamw", "mime", "double_compression"],
    ),
)
def test_recorded_steps_give_the_same_bits(name):
    direct, recorded = (
        final(ragged.simulation(strategy_of(name), Vmapped(program=program), rounds=2, every=1))
        for program in ("direct", "recorded")
    )
    pairs = zip(leaves(served(direct)), leaves(served(recorded)), strict=True)
    assert all(torch.equal(a, b) for a, b in pairs)
    assert largest_difference(direct, recorded) == 0


@pytest.mark.extended
@pytest.mark.parametrize(
    ("strategy", "dtype"),
    [
        pytest.param(local_sgd(0.1, 3), torch.float32, marks=pytest.mark.slow),
        (scaffold(0.1, 3), torch.float64),
    ],
    ids=["local_sgd", "scaffold"],
)
def test_many_rounds_with_cohorts_of_changing_size(strategy, dtype):
    runs = [
        final(ragged.simulation(strategy, runtime, rounds=8, participation=0.5, dtype=dtype))
        for runtime in (Loop(), Vmapped(program="recorded"), Vmapped(2, program="recorded"))
    ]
    allowed = 1e-12 if dtype == torch.float64 else 1e-5
    assert all(largest_difference(runs[0], run) < allowed for run in runs[1:])


@pytest.mark.extended
def test_pictures_with_the_channels_last():
    rng = torch.Generator().manual_seed(0)
    clients = [
        (torch.rand(n, 1, 28, 28, generator=rng), torch.randint(0, 10, (n,), generator=rng))
        for n in (5, 9, 7)
    ]
    with torch.random.fork_rng():
        torch.manual_seed(0)
        model = lenet5((1, 28, 28), 10)
    loop, recorded = (
        simulate(
            model, clients, local_sgd(0.1, 3), rounds=2, batch_size=6, runtime=runtime,
            dtype=torch.float64, device="cpu",
        ).params
        for runtime in (Loop(), Vmapped(program="recorded"))
    )  # fmt: skip
    assert torch.allclose(loop, recorded, rtol=0, atol=1e-12)


@pytest.mark.extended
@pytest.mark.each_value
@pytest.mark.parametrize(
    ("strategy", "clip_norm"),
    [
        (local_sgd(0.1, 3), None),
        (local_sgd(0.1, 3, momentum=0.9, nesterov=True, weight_decay=0.01), None),
        (scaffold(0.1, 3), None),
        # The norm needs the whole gradient.
        (local_sgd(0.1, 3), 0.1),
        (diloco(0.01, 3), 0.1),
        (diloco(0.01, 3, decayed="matrices"), 0.1),
    ],
    ids=["plain", "momentum", "scaffold", "clipped", "adamw", "adamw of matrices"],
)
# A product of several examples has sums, which a library rounds by the number of its rows.
@pytest.mark.parametrize(("batch_size", "rounding"), [(1, 0), (6, 1e-15)])
def test_updates_of_large_models_in_blocks_differ_only_by_the_rounding_of_products(
    monkeypatch, strategy, clip_norm, batch_size, rounding
):
    # Blocks end within layers, and within a row of the gradient's product.
    monkeypatch.setattr(large_updates, "BLOCK_SIZE", 13)
    # Plain SGD has no blocks otherwise; test_temporaries.py compares its products with numpy.
    monkeypatch.setattr(large_updates, "_is_plain_sgd", lambda *update: False)
    monkeypatch.setattr(large_updates, "LARGE_MODEL_SIZE", 1 << 60)
    used = []
    forward = large_updates.BlockwiseUpdate.forward
    monkeypatch.setattr(
        large_updates.BlockwiseUpdate, "forward", lambda *given: used.append(1) or forward(*given)
    )

    def run():
        sim = prepare(
            Problem(small_model(), ragged_clients()),
            Algorithm(strategy, 2, batch_size, steps=StepOptions(clip_norm=clip_norm)),
            Environment(Vmapped(1, program="recorded"), "cpu", torch.float64),
            Observation(),
        )
        return final(sim)

    whole = run()
    assert not used
    monkeypatch.setattr(large_updates, "LARGE_MODEL_SIZE", 1)
    blocks = run()
    assert used and largest_difference(whole, blocks) <= (0 if clip_norm else rounding)


@pytest.mark.slow  # a compiler works for half a minute
def test_compiled_steps_differ_by_rounding():
    strategy = scaffold(0.1, 3)
    runs = [
        final(ragged.simulation(strategy, Vmapped(program=program)))
        for program in ("direct", "compiled")
    ]
    assert largest_difference(*runs) < 1e-12


GIVEN = [torch.arange(3.0)]


def graph_of(function):
    return trace_function(function, tuple(GIVEN))[0]


def test_a_compiler_that_fails_is_not_used(caplog):
    def broken(graph, inputs):
        logging.getLogger("torch._inductor.scheduler").critical("hundreds of lines")

        def call(*given):
            raise RuntimeError("no such header")

        return call

    graph = graph_of(lambda a: a * 2)
    assert compile_graph(graph, GIVEN, broken) is None
    assert "no such header" in caplog.text and "hundreds" not in caplog.text


def test_a_step_that_is_not_compiled_does_not_say_so(monkeypatch):
    monkeypatch.setattr(program, "compile_graph", lambda graph, inputs: None)
    finish = program.BackendSelector("compiled", 1)
    assert torch.equal(finish(graph_of(lambda a: a * 2), GIVEN)(*GIVEN)[0], GIVEN[0] * 2)
    assert not finish.has_compiled


def test_a_compiler_that_rounds_otherwise_is_used(caplog):
    caplog.set_level(logging.INFO)

    def good(graph, inputs):
        return lambda a: [a * 2 * (1 + 1e-7)]

    fast = compile_graph(graph_of(lambda a: a * 2), GIVEN, good)
    assert torch.equal(fast(*GIVEN)[0], GIVEN[0] * 2 * (1 + 1e-7))
    assert "compiled in" in caplog.text


def test_a_compiler_is_given_the_examples_and_cannot_copy_them():
    data = torch.rand(4)
    graph = trace_function(lambda a: data[a] + data.sum(), (torch.arange(2),))[0]

    def given(graph, inputs):
        assert list(graph.buffers()) == [] and inputs[-1].data_ptr() == data.data_ptr()
        return graph.forward

    fast = compile_graph(graph, [torch.arange(2)], given)
    data.zero_()
    assert torch.equal(fast(torch.arange(2))[0], torch.zeros(2))


def test_a_compiler_is_given_frozen_parameters():
    frozen = nn.Parameter(torch.rand(3), requires_grad=False)
    fast = compile_graph(graph_of(lambda a: a * frozen), GIVEN, lambda graph, inputs: graph.forward)
    assert torch.equal(fast(*GIVEN)[0], GIVEN[0] * frozen)


@pytest.mark.parametrize(
    ("device", "groups", "calls", "compiles"),
    [
        ("cpu", 1, 10**12, False),
        ("cpu", 2, 10**12, False),
        ("meta", 1, 10**12, True),
        ("meta", 2, 10**12, True),
        ("meta", 1, 10**5, False),
    ],
)
def test_convolutions_are_compiled_in_long_runs_on_a_gpu(
    device, groups, calls, compiles, monkeypatch
):
    monkeypatch.setattr(program, "compile_graph", lambda graph, inputs: graph.forward)
    monkeypatch.setattr(program, "can_compile", lambda: True)
    weight = torch.rand(4, 4 // groups, 3, 3, device=device)
    x = torch.rand(2, 4, 8, 8, device=device)
    graph = trace_function(lambda x: torch.conv2d(x, weight, groups=groups).relu(), (x,))[0]
    finish = program.BackendSelector("auto", calls)
    finish(graph, [x])
    assert finish.has_compiled == compiles


class Halved(torch.autograd.Function):
    """Goes through numpy, as no record can."""

    @staticmethod
    def forward(v):
        return torch.from_numpy(v.numpy() / 2)

    @staticmethod
    def setup_context(ctx, inputs, output):
        pass

    @staticmethod
    def vmap(info, in_dims, v):
        return Halved.apply(v), in_dims[0]


@dataclass(frozen=True)
class ThroughNumpy(Correction):
    def correct(self, grad, x, state, view):
        return Halved.apply(grad)


@pytest.mark.extended
def test_a_piece_that_cannot_be_recorded_runs_as_long_as_others():
    strategy = replace(local_sgd(0.1, 3), correction=ThroughNumpy())
    # A run of 70 rounds is worth recording; the first ones show what became of it.
    sims = [ragged.simulation(strategy, runtime, rounds=70) for runtime in (Loop(), Vmapped())]
    loop, vmapped = (advanced(sim, init_run_state(sim), 4) for sim in sims)
    assert largest_difference(loop, vmapped) < 1e-12


def test_words_that_mean_nothing_are_refused():
    with pytest.raises(ValueError, match="executor must be one of auto, vectorized, chunked"):
        Vmapped(executor="fast")
    with pytest.raises(ValueError, match="program must be one of auto, direct, recorded"):
        Vmapped(program="fast")
    with pytest.raises(ValueError, match="clients_per_batch must be >= 1, got 0"):
        Vmapped(0)


@pytest.mark.extended
def test_a_run_says_how_it_was_run():
    def said(runtime, rounds=1):
        sim = ragged.simulation(local_sgd(0.1, 3), runtime, rounds=rounds)
        assert runtime == Loop() or sim.runner.about == ""
        advanced(sim, init_run_state(sim), 1)
        return sim.runner.about

    assert said(Loop()) == "one client after another"
    assert said(Vmapped(executor="vectorised")) == (
        "vectorised: 5 clients at once; local steps run eagerly"
    )
    assert said(Vmapped(2, program="recorded")) == (
        "chunked: 3 groups of 2 clients; local steps recorded"
    )
    assert said(Vmapped(executor="sequential")) == "sequential: 5 clients; local steps run eagerly"
    # 170 rounds of 3 steps are worth recording, and what a small model needs is measured.
    assert said(Vmapped(), 170) == "vectorised: 5 clients at once; local steps recorded"


@pytest.mark.parametrize(
    ("sizes", "said"),
    [
        ((5, 3, 4), "sequential: 3 clients, whose batches differ in size"),
        ((5, 3, 5), "chunked: 2 groups of up to 2 clients, whose batches differ in size"),
        ((9, 8, 6), "vectorised: 3 clients at once"),
    ],
)
def test_clients_that_no_group_can_join_are_counted_apart(sizes, said):
    """A loss that is not a mean over examples is never padded."""
    clients = [(torch.randn(n, 4), torch.arange(n) % 3) for n in sizes]
    result = simulate(
        nn.Linear(4, 3), clients, local_sgd(0.1, 3), rounds=1, batch_size=6,
        loss=nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 3.0])), device="cpu",
    )  # fmt: skip
    assert result.executor == f"{said}; local steps run eagerly"


@pytest.mark.extended
def test_padding_is_not_tried_where_two_clients_do_not_fit_into_memory(monkeypatch):
    def padding_is_exact(*_):
        raise AssertionError

    monkeypatch.setattr("fedlocal.rounds.simulation.padding_is_exact", padding_is_exact)
    clients = [(torch.randn(n, 4), torch.arange(n) % 3) for n in (5, 3, 4)]
    model = nn.Sequential(nn.Linear(4, 1500), nn.Linear(1500, 1500), nn.Linear(1500, 3))
    result = simulate(model, clients, local_sgd(0.1, 1), rounds=1, batch_size=6, device="cpu")
    assert result.executor == (
        "sequential: 3 clients; local steps run eagerly; one client at a time: two clients"
        " together would need more than 32 MiB (runtime.clients_per_batch overrides this limit)"
    )


def test_simulate_takes_a_runtime_with_settings():
    result = simulate(
        small_model(), ragged_clients(), local_sgd(0.1, 3), rounds=1, batch_size=6,
        runtime=Vmapped(executor="chunked"), device="cpu",
    )  # fmt: skip
    assert len(result.history) == 1
