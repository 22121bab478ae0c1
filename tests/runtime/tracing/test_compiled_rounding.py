"""A compiled step is accepted if it rounds differently, and rejected if it is wrong."""

from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from fedlocal import Vmapped, models, simulate
from fedlocal.runtime.tracing import backends, large_updates
from fedlocal.runtime.tracing.backends import compile_graph
from fedlocal.runtime.tracing.traced_function import (
    EagerReferenceCall,
    TracedFunction,
    TraceMismatch,
)
from strategies import diloco
from tests.support.usercode import plain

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


def train_compiled(monkeypatch, replacements):
    compiler = partial(compile_graph, compiler=replacing(replacements))
    monkeypatch.setattr(backends, "compile_graph", compiler)
    return train(normalized, rows(), "compiled", clip_norm=1.0)


def is_accepted(step, arguments, found):
    """Return whether the result of a step on vectors passes for that of one client."""
    arguments = tuple(vector[None] for vector in arguments)
    eager = EagerReferenceCall(step, arguments, is_step=True, layout=None)
    return not eager.find_difference(step(*arguments), found[None])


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


@pytest.mark.extended
def test_adam_may_amplify_another_order_of_sums(monkeypatch):
    compiled = train_compiled(monkeypatch, REORDERED)
    assert "steps compiled" in compiled.executor
    eager = train(normalized, rows(), "direct", clip_norm=1.0)
    assert (compiled.params - eager.params).abs().max() > 1e-5


@pytest.mark.extended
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
def test_a_wrong_compiler_is_rejected_although_adam_amplifies_rounding(monkeypatch, fault):
    result = train_compiled(monkeypatch, REORDERED | fault)
    assert "differ in round 1" in result.executor
    assert torch.equal(result.params, train(normalized, rows(), "direct", clip_norm=1.0).params)


@pytest.mark.parametrize(("error", "is_rounding"), [(2e-5, True), (1e-3, False)])
def test_a_long_sum_may_scale_the_whole_change_of_a_step(error, is_rounding):
    def step(mean, grad):
        return mean + grad / grad.norm()

    inputs = [torch.zeros(100), torch.linspace(-1, 1, 100)]
    assert is_accepted(step, inputs, (1 + error) * step(*inputs)) == is_rounding


def test_a_small_step_of_large_parameters_must_be_right():
    inputs = [torch.ones(100), torch.linspace(-1, 1, 100)]
    assert not is_accepted(lambda x, grad: x - 1e-4 * grad, inputs, inputs[0])


def test_a_value_within_rounding_of_a_threshold_may_fall_on_either_side():
    def step(x):
        return x - 0.1 * (x > 1)

    near, far = torch.tensor([1.0, 2.0]), torch.tensor([0.999, 2.0])
    assert is_accepted(step, [near], near - 0.1)
    assert not is_accepted(step, [far], far - 0.1)


def test_intermediate_results_may_be_more_accurate_than_bfloat16():
    def fuse(factor):
        def finish(graph, inputs):
            return lambda vector: [factor * vector.sin().exp()]

        return TracedFunction(lambda vector: vector.bfloat16().sin().exp().float(), finish)

    vector = torch.linspace(0, 3, 100)[None]
    assert torch.equal(fuse(1.0)(vector), vector.sin().exp())
    with pytest.raises(TraceMismatch):
        fuse(1.1)(vector)


def test_integers_must_be_equal():
    counts = torch.tensor([10**9])
    assert not is_accepted(lambda count: count + 1, [counts], counts)


@pytest.mark.extended
@pytest.mark.parametrize(("large", "compilations"), [(1 << 60, 1), (1, 0)])
def test_auto_does_not_compile_the_step_of_a_large_gpt(monkeypatch, large, compilations):
    graphs = []
    monkeypatch.setattr(large_updates, "LARGE_MODEL_SIZE", large)
    monkeypatch.setattr("fedlocal.runtime.execution_plan.MIN_TRACED_STEPS", 0)
    monkeypatch.setattr(backends, "MIN_COMPILED_FLOPS", 0)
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
    assert is_accepted(lambda x: expected[None], [torch.zeros(2)], expected.clone())
    assert not is_accepted(lambda x: expected[None], [torch.zeros(2)], torch.tensor([extreme, 1.0]))


@pytest.mark.parametrize(
    ("gradient", "error", "differing"), [(0, 1e-5, ""), (0, 1e-4, "bias"), (1e-3, 1e-5, "bias")]
)
def test_a_gradient_that_should_be_zero_may_keep_the_residue_of_a_long_sum(
    gradient, error, differing
):
    """A convolution's bias before BatchNorm had 7e-6, on 32 images of 28 x 28 pixels."""
    spec = SimpleNamespace(names=("weight", "bias"), sizes=(1, 1), size=2)
    step, start = (lambda x: x + torch.tensor([[1.0, gradient]])), torch.zeros(1, 2)
    eager = EagerReferenceCall(step, (start,), is_step=True, layout=(spec, None, None))
    found = step(start) + torch.tensor([[0, error]])
    assert eager.find_difference(step(start), found) == differing
