import gc
import weakref

import numpy as np
import pytest
import torch
from torch import nn

from fedlocal import Vmapped, simulate
from fedlocal.runtime.tracing.backends import eager_backend
from fedlocal.runtime.tracing.graph_passes import (
    MAX_CONSTANT_BYTES,
    fold_constants,
    has_in_place_ops,
)
from fedlocal.runtime.tracing.layer_updates import hoist_ops_before_concats
from fedlocal.runtime.tracing.layouts import optimize_cpu_layouts
from fedlocal.runtime.tracing.trace import trace_function
from fedlocal.runtime.tracing.traced_function import TracedFunction
from fedlocal.utils.torch_private import is_fake_tensor
from fedlocal.vectors.trees import leaves, scan
from strategies import local_sgd
from tests.support.usercode import plain


def recorded(function):
    return TracedFunction(function, eager_backend)


def test_one_tensor_in_two_places_is_two_arguments():
    both = recorded(lambda a, b: (a - 2 * b, ()))
    x = torch.ones(3)
    both(x, x)
    assert torch.equal(both(x, x + 1)[0], x - 2 * (x + 1))


def test_every_layout_is_recorded_by_itself():
    calls = []

    def function(a):
        calls.append(is_fake_tensor(a))
        return a.reshape(-1) * 2

    twice = recorded(function)
    for given in (torch.rand(2, 3), torch.rand(3, 2).T, torch.rand(4), torch.rand(2, 3)):
        assert torch.equal(twice(given), given.reshape(-1) * 2)
    # Each trace follows the eager call with which it is compared.
    assert calls == [False, True] * 3


@pytest.mark.parametrize("start", [torch.rand(2, 3), torch.rand(3, 2).T])
def test_a_scan_is_one_step_after_another(start):
    calls = []

    def step(state, row, rest):
        calls.append(is_fake_tensor(rest))
        x, (count,) = state
        # Transposed in memory from the second step on, whatever it was before.
        return ((row[0] * x + rest).T.contiguous().T, (count + 1,))

    each, rest = (torch.rand(5), ()), torch.rand(2, 3)
    state = (start, (torch.zeros(()),))
    expected = scan(step, state, each, rest)
    calls.clear()
    x, (count,) = recorded(step).scan(state, each, rest)
    assert torch.equal(x, expected[0]) and count == 5
    assert calls == [False, True] * (2 if start.is_contiguous() else 1)


def test_nothing_is_kept_of_what_was_given():
    """Not even until garbage is collected: what is free at once is taken again at once."""
    gc.collect()
    gc.disable()
    try:
        twice, given = recorded(lambda a, b: (a * 2, b)), torch.rand(3)
        twice(given, ())
        seen = weakref.ref(given)
        twice(given, ())
        del given
        assert seen() is None
    finally:
        gc.enable()


def test_what_does_nothing_is_taken_out_and_nothing_else():
    def function(a, b):
        same = a.transpose(0, 1).transpose(0, 1).reshape(a.shape)
        return torch.mul(same, b) + torch.mul(same, b) + torch.add(a, 1) + torch.add(a, 1.5)

    a, b = torch.rand(2, 3), torch.rand(2, 3)
    graph, _ = trace_function(function, (a, b))
    assert torch.equal(graph(a, b)[0], function(a, b))
    names = [node.target for node in graph.graph.nodes if node.op == "call_function"]
    aten = torch.ops.aten
    assert names.count(aten.mul.Tensor) == 1
    assert not set(names) & {aten.transpose.int, aten.view.default}


def test_constants_that_look_alike_are_kept_apart():
    a = torch.tensor([1, 2])
    graph, _ = trace_function(lambda a: (a * 1, a * 1.0, a * True), (a,))
    assert [t.dtype for t in graph(a)] == [torch.int64, torch.float32, torch.int64]


def test_a_graph_that_writes_keeps_all_of_its_operations():
    def function(a):
        first, second = torch.zeros_like(a), torch.zeros_like(a)
        first.add_(a)
        return first, second

    a = torch.rand(3)
    graph, _ = trace_function(function, (a,))
    first, second = graph(a)
    assert torch.equal(first, a) and torch.equal(second, torch.zeros(3))


def test_writes_into_new_tensors_are_none():
    """The rules of vmap for the gradients of SiLU and of a loss with class weights have some."""

    def loss(x):
        weights, target = torch.tensor([1.0, 2.0, 3.0, 4.0]), torch.tensor([1])
        return nn.functional.cross_entropy(nn.functional.silu(x)[None], target, weights)

    def function(a):
        return torch.vmap(torch.func.grad(loss))(a)

    a = torch.randn(3, 4)
    graph, _ = trace_function(function, (a,))
    assert not has_in_place_ops(graph)
    assert torch.equal(graph(a)[0], function(a))


def test_layers_in_place_write_into_new_tensors():
    def function(a):
        h = (a + 1).T
        before = h.cos()
        return nn.functional.relu(nn.functional.hardswish(h, inplace=True), inplace=True) + before

    a = torch.randn(3, 4)
    graph, _ = trace_function(function, (a,))
    assert not has_in_place_ops(graph)
    assert torch.equal(graph(a)[0], function(a))


@pytest.mark.parametrize(
    "function",
    [
        lambda a, b: (b[0], b.add_(a))[0] * 1,
        lambda a, b: ((b + 0)[0], b.mul_(2))[0],
        lambda a, b: [c := b + 0, c[0], c[1:].add_(a[1:])][1] + c[1],
        lambda a, b: [c := b + 0, c.view(-1), c.add_(a)][1] + 1,
        lambda a, b: [c := b + 0, c.split(1), c.add_(a)][1][0] + 1,
        lambda a, b: (b.T + 0).add_(a.T).as_strided((4,), (1,)) + 1,
    ],
)
def test_writes_into_memory_that_is_read_later_are_kept(function):
    a, b = torch.rand(3, 2), torch.rand(3, 2)
    graph, _ = trace_function(function, (a, b.clone()))
    assert torch.equal(graph(a, b.clone())[0], function(a, b.clone()))
    assert has_in_place_ops(graph)


def test_a_comparison_in_place_gives_numbers():
    def function(a):
        return (a + 0).gt_(0.5)

    a = torch.rand(5)
    graph, _ = trace_function(function, (a,))
    assert torch.equal(graph(a)[0], function(a)) and graph(a)[0].dtype == a.dtype


@pytest.mark.extended
def test_a_kernel_that_lays_out_its_result_otherwise():
    """The gradient of Hardsigmoid does, which networks for phones have beside SiLU."""

    class Scaled(nn.Module):
        def __init__(self):
            super().__init__()
            self.first, self.scale = nn.Conv2d(3, 4, 3), nn.Conv2d(4, 4, 1)

        def forward(self, x):
            h = nn.functional.silu(self.first(x))
            return (h * nn.functional.hardsigmoid(self.scale(h.mean((2, 3), True)))).mean((2, 3))

    clients = [(torch.randn(n, 3, 6, 6).double(), torch.arange(n) % 4) for n in (5, 17, 40)]
    ends = [
        simulate(
            plain.seeded(Scaled), clients, local_sgd(0.1, 3), 1, 16,
            runtime=Vmapped(program=program), device="cpu",
        ).params
        for program in ("direct", "recorded")
    ]  # fmt: skip
    assert (ends[0] - ends[1]).abs().max() < 1e-14


class Sorted(torch.autograd.Function):
    """Leaves torch, as compressors of long vectors do."""

    @staticmethod
    def forward(v):
        return torch.from_numpy(np.sort(v.numpy()))

    @staticmethod
    def setup_context(ctx, inputs, output):
        pass

    @staticmethod
    def vmap(info, in_dims, v):
        return Sorted.apply(v), 0


@pytest.mark.parametrize(
    "function",
    [torch.vmap(Sorted.apply), lambda a: a * float(a.sum()), lambda a: a if a[0, 0] > 1 else -a],
    ids=["numpy", "float", "branch"],
)
def test_what_depends_on_values_is_not_recorded(function):
    kept = recorded(function)
    for _ in range(3):
        a = 2 * torch.rand(4, 5)
        assert torch.equal(kept(a), function(a))
    assert kept.untraceable_reason


@pytest.mark.parametrize("error", [ValueError, TypeError, AttributeError, RuntimeError, KeyError])
def test_an_error_of_the_users_is_no_reason_not_to_record(error):
    def fails(a):
        raise error("a bug")

    kept = recorded(fails)
    with pytest.raises(error, match="a bug"):
        kept(torch.rand(4, 5))
    assert not kept.untraceable_reason


@pytest.mark.parametrize(
    "rewrite", [hoist_ops_before_concats, optimize_cpu_layouts, fold_constants]
)
def test_a_graph_that_writes_is_not_rewritten(rewrite):
    def function(a, b):
        both = torch.cat([a, b], 1)
        view = both.view(-1)
        both.add_(both)
        return both + 1, a * 1.0, view

    given = torch.rand(3, 2), torch.rand(3, 4)
    graph, _ = trace_function(function, given)
    before = [node.target for node in graph.graph.nodes]
    rewrite(graph)
    assert [node.target for node in graph.graph.nodes] == before
    assert all(torch.equal(x, y) for x, y in zip(graph(*given), function(*given), strict=True))


@pytest.mark.parametrize("groups", [1, 3])
def test_channels_last_change_the_layout_only(groups):
    conv = nn.Conv2d(3, 6, 3, groups=groups, dtype=torch.float64)

    def gradient(weight, x):
        def loss(weight):
            y = nn.functional.conv2d(x, weight, groups=groups)
            return nn.functional.max_pool2d(y.relu(), 2).flatten(1).square().sum()

        return torch.func.grad_and_value(loss)(weight)

    given = conv.weight.detach(), torch.rand(4, 3, 8, 8, dtype=torch.float64)
    graph, _ = trace_function(gradient, given)
    before = graph(*given)
    optimize_cpu_layouts(graph)
    for a, b in zip(leaves(tuple(graph(*given))), before, strict=True):
        assert torch.allclose(a, b, rtol=1e-12, atol=1e-12)


@pytest.mark.extended
@pytest.mark.parametrize("how", [(2,), (3, 2, 1), (3, 2, 0, 1, True)])
def test_pictures_of_many_clients_are_pooled_together(how):
    clients, channels = 3, 4

    def loss(weight, last, x):
        y = nn.functional.max_pool2d(nn.functional.conv2d(x, weight).relu(), *how)
        return nn.functional.max_pool2d(nn.functional.conv2d(y, last), 2).square().sum()

    shapes = (channels, 2, 3, 3), (2, channels, 2, 2), (5, 2, 12, 12)
    given = tuple(torch.randn(clients, *shape, dtype=torch.float64) for shape in shapes)
    gradient = torch.vmap(torch.func.grad(loss, argnums=(0, 1, 2)))
    graph, _ = trace_function(gradient, given)
    before = graph(*given)
    optimize_cpu_layouts(graph)
    for a, b in zip(graph(*given), before, strict=True):
        assert torch.allclose(a, b, rtol=1e-12, atol=1e-12)
    pooled = torch.ops.aten.max_pool2d_with_indices.default
    inputs = [node.args[0].meta["val"] for node in graph.graph.find_nodes(
        op="call_function", target=pooled
    )]  # fmt: skip
    assert [x.shape[1] for x in inputs] == [clients * channels, clients * 2]


def test_elementwise_steps_on_parts_are_those_on_the_whole():
    def function(x, lr, a, b):
        grad = torch.cat([a, b * 2], 1)
        buffer = 0.9 * x + grad
        rows = torch.cat([a, b], 1).sum(1, keepdim=True)
        return x - lr * buffer, buffer, grad.sum(1), rows * lr, x - grad[:, :1]

    given = torch.rand(3, 5), torch.rand(3, 1), torch.rand(3, 2), torch.rand(3, 3)
    graph, _ = trace_function(function, given)
    before = graph(*given)
    hoist_ops_before_concats(graph)
    assert all(torch.equal(a, b) for a, b in zip(graph(*given), before, strict=True))
    aten = torch.ops.aten
    widths = [
        node.meta["val"].shape[1]
        for node in graph.graph.nodes
        if node.target is aten.sub.Tensor and node.meta["val"].dim() == 2
    ]
    # The point's two parts, and the last result as it stood.
    assert widths == [2, 3, 5]


def operations(graph):
    return [node.target for node in graph.graph.nodes if node.op == "call_function"]


def test_what_no_input_is_in_is_computed_once():
    def function(a):
        ones = torch.ones_like(a[0])
        return a * (-ones / 4).expand(2, 3), torch.zeros_like(a) + a, a.new_full((2,), 7).sum() + a

    a = torch.rand(2, 3)
    graph, _ = trace_function(function, (a,))
    fold_constants(graph)
    for given in (a, torch.rand(2, 3)):
        assert all(torch.equal(x, y) for x, y in zip(graph(given), function(given), strict=True))
    aten = torch.ops.aten
    # The sum stays, which is not a view and not elementwise; what it sums is kept.
    assert sorted(map(str, operations(graph))) == [
        "aten.add.Tensor", "aten.add.Tensor", "aten.mul.Tensor", "aten.sum.default",
    ]  # fmt: skip
    assert aten.ones_like.default not in operations(graph)


def test_what_is_drawn_and_what_is_large_is_made_anew():
    wide = MAX_CONSTANT_BYTES // 4 + 1

    def function(a):
        zeros = torch.zeros_like(a)
        drawn = a + torch.rand_like(zeros), a + torch.rand_like(zeros)
        return *drawn, a.new_zeros(wide) + a[0]

    a = torch.rand(3)
    graph, _ = trace_function(function, (a,))
    fold_constants(graph)
    first, second = graph(a), graph(a)
    assert not torch.equal(first[0], second[0]) and not torch.equal(first[0], first[1])
    assert torch.equal(first[2], second[2])
    assert torch.ops.aten.new_zeros.default in operations(graph)


def test_a_product_with_one_is_no_copy_where_layouts_are_free():
    def function(a, b):
        return torch.mul(a[:, 1:], 1).reshape(-1) + 1, b * 1.0

    given = torch.rand(3, 4), torch.ones(3, dtype=torch.int64)
    graph, _ = trace_function(function, given)
    before = graph(*given)
    optimize_cpu_layouts(graph)
    after = graph(*given)
    assert all(torch.equal(x, y) for x, y in zip(after, before, strict=True))
    assert [t.dtype for t in after] == [torch.float32, torch.float32]
    # The second makes a float of what was none.
    assert len([target for target in operations(graph) if "mul" in str(target)]) == 1


def test_layouts_that_are_counted_on_are_left():
    def function(a):
        return torch.mul(a.T, 1).as_strided((4,), (1,)) + 0

    a = torch.rand(2, 3)
    graph, _ = trace_function(function, (a,))
    before = operations(graph)
    optimize_cpu_layouts(graph)
    assert operations(graph) == before
    assert torch.equal(graph(a)[0], function(a))
