"""Convolutions of many channels on very small images, computed as matrix products.

oneDNN reorders all weights at every call and multiplies the padding, which on an image of one pixel
meets eight ninths of a 3x3 kernel. The last layers of a ResNet on 32x32 images are of this kind.
Results differ by rounding.
"""

from collections.abc import Sequence
from math import prod
from typing import Any

import torch
from torch import Tensor
from torch.fx import GraphModule, Node
from torch.nn import functional as F

from fedlocal.runtime.tracing.graph_passes import convolution_groups, depends_on_strides, writes

aten = torch.ops.aten

# Products are faster for at most this many output pixels, and more than this many weights for each.
PIXELS = 16
WEIGHTS_PER_PIXEL = 1 << 16

Pair = tuple[int, ...]


def convolve_by_products(graph: GraphModule) -> None:
    """Replace these convolutions and their gradients; later passes do not recognize them.

    A graph that writes into a tensor or depends on strides stays as it is.
    """
    if writes(graph) or depends_on_strides(graph):
        return
    for node in graph.graph.nodes:
        if convolution_groups(node) != 1:
            continue
        arguments: Any = node.args
        if node.target is aten.convolution.default:
            x, weight, bias, *geometry = arguments
            if _is_small(node, weight, *geometry[:4]):
                node.target = _convolution
                node.args = x, weight, bias, *geometry[:2], _layout(x, node)
        else:
            grad, x, weight, _, *geometry, wanted = arguments
            if _is_small(grad, weight, *geometry[:4]):
                by_x = next((user for user in node.users if user.args[1] == 0), x)
                node.target = _gradients
                node.args = grad, x, weight, wanted, *geometry[:2], _layout(x, by_x)
    graph.recompile()


def _is_small(
    output: Node, weight: Node, stride: Pair, padding: Pair, dilation: Pair, transposed: bool
) -> bool:
    """Return whether a convolution is an ordinary one of images, and faster as a product."""
    images: Tensor = output.meta["val"]
    pixels = prod(images.shape[2:])
    return (
        images.dim() == 4
        and images.dtype in (torch.float32, torch.float64)
        and len(stride) == len(padding) == 2
        and {*dilation} == {1}
        and not transposed
        and pixels <= PIXELS
        and weight.meta["val"].numel() > WEIGHTS_PER_PIXEL * pixels
    )


def _layout(x: Node, result: Node) -> torch.memory_format:
    """Return the layout of torch's own result, on which group normalization relies."""
    # The traced values do not show the layout that `lay_out` has chosen.
    is_last = x.kwargs.get("memory_format") == torch.channels_last
    is_last = is_last or not result.meta["val"].is_contiguous()
    return torch.channels_last if is_last else torch.contiguous_format


def _convolution(
    x: Tensor,
    weight: Tensor,
    bias: Tensor | None,
    stride: Pair,
    padding: Pair,
    layout: torch.memory_format,
) -> Tensor:
    """Return the convolution of images [B, C, H, W] with a weight [O, C, h, w]."""
    kernel, padding = _without_padding(x, weight, padding)
    patches = _patches(x, kernel, stride, padding)
    output = F.linear(patches.flatten(3).contiguous(), kernel.flatten(1), bias)
    return output.permute(0, 3, 1, 2).contiguous(memory_format=layout)


def _gradients(
    grad: Tensor,
    x: Tensor,
    weight: Tensor,
    wanted: Sequence[bool],
    stride: Pair,
    padding: Pair,
    layout: torch.memory_format,
) -> tuple[Tensor | None, Tensor | None, Tensor | None]:
    """Return the gradients of `_convolution` by x, weight and bias; None where not wanted."""
    kernel, remaining = _without_padding(x, weight, padding)
    rows = grad.permute(0, 2, 3, 1).flatten(0, 2)
    by_x = by_weight = None
    if wanted[0]:
        columns = (rows @ kernel.flatten(1)).unflatten(0, (len(x), -1)).transpose(1, 2)
        by_x = F.fold(columns, x.shape[2:], kernel.shape[2:], 1, remaining, stride)
        by_x = by_x.contiguous(memory_format=layout)
    if wanted[1]:
        patches = _patches(x, kernel, stride, remaining).reshape(len(rows), -1)
        by_weight = (rows.T @ patches).view(kernel.shape)
        by_weight = by_weight if kernel is weight else _padded(by_weight, padding)
    return by_x, by_weight, rows.sum(0) if wanted[2] else None


def _without_padding(x: Tensor, weight: Tensor, padding: Pair) -> tuple[Tensor, Pair]:
    """Return a kernel and its padding: only the center, if all other weights meet padding."""
    if x.shape[2:] == (1, 1) and list(weight.shape[2:]) == [2 * side + 1 for side in padding]:
        return weight[:, :, padding[0], padding[1], None, None].contiguous(), (0, 0)
    return weight, padding


def _patches(x: Tensor, kernel: Tensor, stride: Pair, padding: Pair) -> Tensor:
    """Return a view of what each output pixel reads, [B, H', W', C, h, w]."""
    rows = _padded(x, padding).unfold(2, kernel.shape[2], stride[0])
    return rows.unfold(3, kernel.shape[3], stride[1]).permute(0, 2, 3, 1, 4, 5)


def _padded(images: Tensor, padding: Pair) -> Tensor:
    return F.pad(images, [padding[1], padding[1], padding[0], padding[0]])
