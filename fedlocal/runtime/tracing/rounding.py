"""Check that a compiled step differs from its graph by rounding only.

A tolerance for each entry is not enough. The compiler adds up long sums in another order, which
changes the norm of a clipped gradient and with it the whole update. Adam divides a gradient near
zero by its own size, which turns a rounding error into a sizable part of the learning rate. So a
result may also differ by a small part of the step's change, or by about the graph's own error.
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from typing import Any

import torch
from torch import Tensor
from torch.fx import GraphModule, Interpreter, Node
from torch.fx.node import map_aggregate, map_arg

from fedlocal.runtime.tracing.graph_passes import depends_on_strides, writes

# A result may differ from that of the graph by this multiple of the graph's own error.
_MARGIN = 8


def differs_by_rounding(
    graph: GraphModule,
    inputs: Sequence[Tensor],
    expected: Sequence[Tensor],
    outcome: Sequence[Tensor],
) -> bool:
    """Return whether another program's results differ from those of a graph by rounding only.

    Args:
        graph: The recorded step; result i is the next value of argument i.
        inputs: Arguments of the graph and of the program.
        expected: Results of the graph.
        outcome: Results of the program.
    """
    exact = cache(lambda: _in_float64(graph, inputs) or expected)

    def agrees(index: int, ours: Tensor, theirs: Tensor) -> bool:
        if (is_close := close(ours, theirs)) or not theirs.is_floating_point():
            return is_close
        share = torch.finfo(theirs.dtype).eps ** 0.5
        is_state = index < len(inputs) and inputs[index].shape == theirs.shape
        if is_state and _is_within(ours - theirs, share, theirs - inputs[index]):
            return True
        return _is_within(ours - theirs, _MARGIN, theirs - exact()[index])

    pairs = enumerate(zip(outcome, expected, strict=True))
    return all(agrees(index, *pair) for index, pair in pairs)


def close(a: Tensor, b: Tensor) -> bool:
    """Return whether two results agree in all but the last digits of the largest finite entry."""
    if not a.is_floating_point():
        return torch.equal(a, b)
    scale = max(float(b.abs().nan_to_num(posinf=0.0).max()), 1e-30) if b.numel() else 1.0
    allowed = scale * torch.finfo(a.dtype).eps ** 0.75
    return bool(torch.isclose(a, b, rtol=0, atol=allowed, equal_nan=True).all())


def _is_within(difference: Tensor, factor: float, scale: Tensor) -> bool:
    """Return whether the norm of a difference is at most `factor` times that of a finite scale."""
    allowed = factor * scale.norm()
    return bool(allowed.isfinite() and difference.norm() <= allowed)


def _in_float64(graph: GraphModule, inputs: Sequence[Tensor]) -> Sequence[Tensor] | None:
    """Return the graph's results in float64; None if that would be another computation."""
    # A copy in float64 has another memory layout, and does not pass on what is written to it.
    return None if depends_on_strides(graph) or writes(graph) else _InFloat64(graph).run(*inputs)


class _InFloat64(Interpreter):
    """Runs each operation of a graph in float64 if the device has such a kernel."""

    def run_node(self, n: Node) -> Any:
        if n.op != "call_function":
            return super().run_node(n)
        operation: Any = n.target
        # An index may read from all examples, which are not copied.
        if operation is not torch.ops.aten.index.Tensor:
            with suppress(RuntimeError, TypeError):
                args, kwargs = map_aggregate(self.fetch_args_kwargs_from_env(n), _widened)
                return operation(*args, **kwargs)
        args, kwargs = map_arg((n.args, n.kwargs), self._in_recorded_dtype)
        return operation(*args, **kwargs)

    def _in_recorded_dtype(self, node: Node) -> Any:
        value: Any = self.env[node]
        return value.to(node.meta["val"].dtype) if isinstance(value, Tensor) else value


def _widened(value: Any) -> Any:
    """Return a floating-point tensor or dtype as float64, and any other value as it is."""
    if isinstance(value, Tensor):
        return value.double() if value.is_floating_point() else value
    return torch.float64 if isinstance(value, torch.dtype) and value.is_floating_point else value
