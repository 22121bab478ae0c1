"""Helpers that compare an optimized trace with the function itself."""

import torch

from fedlocal import Loop, Vmapped, simulate
from fedlocal.runtime.tracing.backends import BackendSelector
from fedlocal.runtime.tracing.trace import trace_function
from strategies import fedavg
from tests.support.usercode import plain

DOUBLE = {"dtype": torch.float64}


def optimize(function, tensors):
    """Return the traced function, and the nodes of its graph."""
    graph, _ = trace_function(function, tuple(tensors))
    return BackendSelector("recorded", 1)(graph, list(tensors)), list(graph.graph.nodes)


def count_calls(nodes, *functions):
    targets = [node.target for node in nodes]
    return tuple(map(targets.count, functions))


def measure_errors(function, step, tensors):
    """Return the error of each result of a float32 step, relative to the function in float64."""
    pairs = zip(step(*tensors), function(*(one.double() for one in tensors)), strict=True)
    return [float((ours - exact).norm() / exact.norm()) for ours, exact in pairs]


def with_gradients(function, wanted=None):
    """Return a function that also gives the gradients by the wanted arguments."""

    def both(*tensors):
        flags = wanted or [True] * len(tensors)
        with torch.enable_grad():
            at = [t.detach().requires_grad_(flag) for t, flag in zip(tensors, flags, strict=False)]
            output = function(*at)
            by = [t for t in at if t.requires_grad]
            return output.detach(), *torch.autograd.grad(output.sin().sum(), by)

    return both


def assert_equal(ours, theirs, tolerance=1e-12):
    for one, other in zip(ours, theirs, strict=True):
        assert one.shape == other.shape
        assert (one - other).abs().max() <= tolerance * other.abs().max().clamp(min=1)


def assert_run_equals_loop(model):
    """Train `model()` on images [2, 4, 4] of three classes, with traced steps and without."""
    clients = [(torch.randn(12, 2, 4, 4, **DOUBLE), torch.arange(12) % 3) for _ in range(2)]
    loop, recorded = (
        simulate(
            plain.seeded(model), clients, fedavg(0.1, 3), 2, 4, runtime=runtime, device="cpu"
        ).params
        for runtime in (Loop(), Vmapped(1, program="recorded"))
    )
    assert_equal([recorded], [loop])
