"""Replacement of a traced graph's convolutions, and of their gradients, by another algorithm."""

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.fx import GraphModule, Node

from fedlocal.runtime.tracing.graph_passes import (
    depends_on_strides,
    get_convolution_groups,
    has_in_place_ops,
)

aten = torch.ops.aten

Pair = tuple[int, ...]
# Gradients with respect to the images, the weight and the bias; None where one is not wanted.
ConvolutionGradients = tuple[Tensor | None, Tensor | None, Tensor | None]


class ConvolutionGeometry(NamedTuple):
    """The shapes and options of a 2D convolution.

    Attributes:
        output: Shape of the output, [batch, output channels, height, width].
        weight: Shape of the weight, [output channels, input channels, height, width].
        stride: Vertical and horizontal stride.
        padding: Vertical and horizontal padding.
    """

    output: torch.Size
    weight: torch.Size
    stride: Pair
    padding: Pair


def replace_convolutions(
    graph: GraphModule,
    is_faster: Callable[[ConvolutionGeometry], bool],
    forward_fn: Callable[..., Tensor],
    backward_fn: Callable[..., ConvolutionGradients],
) -> None:
    """Replace a graph's 2D convolutions and their backward operations by another implementation.

    Grouped, dilated and transposed convolutions are kept. Later graph passes no longer recognize
    the replaced nodes as convolutions.

    Args:
        graph: The graph to rewrite; unchanged if it has in-place operations or depends on strides.
        is_faster: Returns whether the replacement is faster for a convolution of these shapes.
        forward_fn: The new forward function of (x, weight, bias, layout, stride, padding).
        backward_fn: The new backward function of (grad, x, weight, wanted, layout, stride,
            padding), where `wanted` selects among the gradients of x, weight and bias. Both
            functions return images in the memory format `layout`.
    """
    if has_in_place_ops(graph) or depends_on_strides(graph):
        return
    for node in graph.graph.nodes:
        if get_convolution_groups(node) != 1:
            continue
        arguments: Any = node.args
        if node.target is aten.convolution.default:
            x, weight, bias, *options = arguments
            if (geometry := _read_convolution_geometry(node, weight, *options[:4])) and is_faster(
                geometry
            ):
                node.target = forward_fn
                node.args = x, weight, bias, _choose_output_memory_format(x, node), *options[:2]
        else:
            grad, x, weight, _, *options, wanted = arguments
            if (geometry := _read_convolution_geometry(grad, weight, *options[:4])) and is_faster(
                geometry
            ):
                grad_x = next((user for user in node.users if user.args[1] == 0), x)
                node.target = backward_fn
                node.args = (
                    grad,
                    x,
                    weight,
                    wanted,
                    _choose_output_memory_format(x, grad_x),
                    *options[:2],
                )
    graph.recompile()


def _read_convolution_geometry(
    output: Node, weight: Node, stride: Pair, padding: Pair, dilation: Pair, transposed: bool
) -> ConvolutionGeometry | None:
    """Return the shapes, stride and padding of a convolution in a traced graph.

    Returns None unless the convolution is 2D, float32 or float64, undilated and not transposed.
    """
    images: Tensor = output.meta["val"]
    is_ordinary = (
        images.dim() == 4
        and images.dtype in (torch.float32, torch.float64)
        and len(stride) == len(padding) == 2
        and {*dilation} == {1}
        and not transposed
    )
    weight_shape = weight.meta["val"].shape
    if not is_ordinary:
        return None
    return ConvolutionGeometry(images.shape, weight_shape, tuple(stride), tuple(padding))


def _choose_output_memory_format(x: Node, result: Node) -> torch.memory_format:
    """Return the memory format, channels-last or contiguous, for a replaced convolution's result.

    It is the format that torch would give the `result` for the input `x`, on which a following
    group norm relies.
    """
    # The traced values do not show the layout that `optimize_cpu_layouts` has chosen.
    is_channels_last = x.kwargs.get("memory_format") == torch.channels_last
    is_channels_last = is_channels_last or not result.meta["val"].is_contiguous()
    return torch.channels_last if is_channels_last else torch.contiguous_format
