"""A compiled step is accepted if it rounds differently, and rejected if it is wrong."""

import pytest
import torch
from torch import nn

from fedlocal import models, simulate
from fedlocal.runtime import Vmapped
from fedlocal.runtime.tracing import backends, large_updates
from fedlocal.runtime.tracing.backends import compile_graph
from fedlocal.runtime.tracing.rounding import close, differs_by_rounding
from fedlocal.runtime.tracing.trace import record
from strategies import diloco
from tests.usercode import plain

aten = torch.ops.aten


def train(model, examples, program, **options):
    options |= {"runtime": Vmapped(1, program=program), "device": "cpu"}
    return simulate(plain.seeded(model).float(), [examples], diloco(1e-3, 2), 1, 8, **options)


def gpt():
    return models.gpt((16,), 11, 11, preset="mini", layers=1, width=32, heads=2)


def tokens():
    windows = torch.randint(11, (8, 17), generator=torch.Generator().manual_seed(0))
    return windows[:, :-1], windows[:, 1:]


def normalized():
    """The gradient of the bias before the normalization is nothing but rounding errors."""
    return nn.Sequential(nn.Linear(6, 16), nn.BatchNorm1d(16), nn.Tanh(), nn.Linear(16, 3))


def rows():
    return torch.randn(8, 6, generator=torch.Generator().manual_seed(0)), torch.arange(8) % 3


@pytest.fixture(scope="module")
def first_step():
    """Return the graph of the first AdamW step, and its inputs."""
    steps = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(backends, "compile_graph", lambda *step: steps.append(step) or step[0])
        train(normalized, rows(), "compiled", clip_norm=1.0)
    return steps[0]


def replacing(replacements):
    """Return a compiler that replaces these operations."""

    def compiler(graph, inputs):
        for node in graph.graph.nodes:
            node.target = replacements.get(node.target, node.target)
        graph.recompile()
        return graph.forward

    return compiler


def reversed_product(left, right):
    return left.flip(1) @ right.flip(0)


def reversed_sum(values, dims, *rest):
    return aten.sum.dim_IntList(values.flip(dims), dims, *rest)


REORDERED = {aten.mm.default: reversed_product, aten.sum.dim_IntList: reversed_sum}


def test_adam_may_amplify_another_order_of_sums(first_step):
    graph, inputs = first_step
    compiled = compile_graph(graph, inputs, replacing(REORDERED))
    assert compiled is not None
    assert not close(compiled(*inputs)[0], graph(*inputs)[0])


@pytest.mark.parametrize(
    "fault",
    [
        {aten.mm.default: lambda left, right: 1.001 * (left @ right)},
        {aten.mm.default: lambda left, right: (left.bfloat16() @ right.bfloat16()).float()},
        {aten.sum.dim_IntList: lambda values, *rest: aten.sum.dim_IntList(values[1:], *rest)},
        {aten.sqrt.default: torch.abs},
        {aten.sqrt.default: lambda values: values * torch.nan},
    ],
    ids=["scaled product", "coarse product", "short sum", "no root", "not a number"],
)
def test_a_wrong_compiler_is_rejected_although_adam_amplifies_rounding(first_step, caplog, fault):
    assert compile_graph(*first_step, replacing(REORDERED | fault)) is None
    assert "different results" in caplog.text


@pytest.mark.parametrize(("error", "is_rounding"), [(2e-5, True), (1e-3, False)])
def test_a_long_sum_may_scale_the_whole_change_of_a_step(error, is_rounding):
    inputs = [torch.zeros(100), torch.linspace(-1, 1, 100)]
    graph, _ = record(lambda mean, grad: mean + grad / grad.norm(), tuple(inputs))
    expected = graph(*inputs)
    scaled = (1 + error) * expected[0]
    assert not close(scaled, expected[0])
    assert differs_by_rounding(graph, inputs, expected, [scaled]) == is_rounding


def test_a_small_step_of_large_parameters_must_be_right():
    inputs = [torch.ones(100), torch.linspace(-1, 1, 100)]
    graph, _ = record(lambda x, grad: x - 1e-4 * grad, tuple(inputs))
    assert not differs_by_rounding(graph, inputs, graph(*inputs), [inputs[0]])


def test_intermediate_results_may_be_more_accurate_than_bfloat16():
    vector = torch.linspace(0, 3, 100)
    graph, _ = record(lambda vector: vector.bfloat16().sin().exp().float(), (vector,))
    fused = vector.sin().exp()
    assert not close(fused, graph(vector)[0])
    assert differs_by_rounding(graph, [vector], graph(vector), [fused])
    assert not differs_by_rounding(graph, [vector], graph(vector), [1.1 * fused])


def test_an_operation_without_a_float64_kernel_keeps_its_dtype():
    def only_float32(values):
        if values.dtype != torch.float32:
            raise RuntimeError("not implemented for 'Double'")
        return values.sin()

    vector = torch.linspace(0, 3, 100)
    graph, _ = record(lambda vector: (vector * 2).sin().bfloat16().float(), (vector,))
    replacing({aten.sin.default: only_float32})(graph, [vector])
    assert differs_by_rounding(graph, [vector], graph(vector), [(vector * 2).sin()])


@pytest.mark.parametrize(
    "function",
    [
        lambda vector: (vector.view(torch.int32) >> 20).float() % 8,
        lambda vector: [copy := vector.clone(), copy[1:].add_(5), copy * 1][2],
        lambda vector: (vector.bfloat16() * 100).long(),
        lambda vector: 1 / (vector + 1e-9 - vector),
    ],
    ids=["bits", "write", "integers", "overflow"],
)
def test_float64_excuses_nothing_where_it_computes_something_else(function):
    vector = torch.linspace(1, 3, 100)
    graph, _ = record(function, (vector,))
    expected = graph(vector)
    assert not differs_by_rounding(graph, [vector], expected, [expected[0].clamp(max=10**9) + 1])


@pytest.mark.parametrize(("large", "compilations"), [(1 << 60, 1), (1, 0)])
def test_auto_does_not_compile_the_step_of_a_large_gpt(monkeypatch, large, compilations):
    graphs = []
    monkeypatch.setattr(large_updates, "LARGE", large)
    monkeypatch.setattr("fedlocal.runtime.execution_plan.RECORD_FROM", 0)
    monkeypatch.setattr(backends, "COMPILE_FROM", 0)
    monkeypatch.setattr(backends, "can_compile", lambda: True)
    monkeypatch.setattr(backends, "compile_graph", lambda graph, _: graphs.append(graph))
    assert "recorded" in train(gpt, tokens(), "auto").executor
    assert len(graphs) == compilations


@pytest.mark.slow  # a compiler works for a minute
@pytest.mark.parametrize(("model", "examples"), [(gpt, tokens), (normalized, rows)])
def test_the_compiled_adamw_step_is_used(model, examples):
    assert "compiled" in train(model, examples(), "compiled", clip_norm=1.0).executor


@pytest.mark.parametrize("extreme", [torch.inf, -torch.inf, torch.nan])
def test_an_entry_that_is_not_finite_does_not_widen_the_tolerance(extreme):
    expected = torch.tensor([extreme, 500.0])
    assert close(expected.clone(), expected)
    assert not close(torch.tensor([extreme, 1.0]), expected)
