"""Convolutions of many channels on very small images, computed as matrix products.

oneDNN reorders all weights at every call and multiplies the padding, which on an image of one pixel
meets eight ninths of a 3x3 kernel. The last layers of a ResNet on 32x32 images are of this kind.
Results differ by rounding.
"""

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.fx import GraphModule
from torch.nn import functional as F

from fedlocal.runtime.tracing.convolution_nodes import (
    ConvolutionGeometry,
    ConvolutionGradients,
    Pair,
    replace_convolutions,
)

# Products are faster for at most this many output pixels, and more than this many weights for each.
MAX_OUTPUT_PIXELS = 16
WEIGHTS_PER_PIXEL = 1 << 16


def use_matmul_convolutions(graph: GraphModule) -> None:
    """Replace convolutions of many channels on tiny images, and their gradients, by matmuls."""
    replace_convolutions(graph, _is_matmul_faster, _convolve_by_matmul, _conv_backward_by_matmul)


def _is_matmul_faster(geometry: ConvolutionGeometry) -> bool:
    """Return whether a convolution has few enough output pixels for matmuls to be faster."""
    pixels = geometry.output[2:].numel()
    return pixels <= MAX_OUTPUT_PIXELS and geometry.weight.numel() > WEIGHTS_PER_PIXEL * pixels


def _convolve_by_matmul(
    x: Tensor,
    weight: Tensor,
    bias: Tensor | None,
    layout: torch.memory_format,
    stride: Pair,
    padding: Pair,
) -> Tensor:
    """Convolve images x [B, C, H, W] with a weight [O, C, h, w] by one matrix product (im2col).

    The result has the memory format `layout`.
    """
    kernel, padding = _crop_kernel_for_1x1_input(x, weight, padding)
    patches = _extract_patches(x, kernel, stride, padding)
    output = F.linear(patches.flatten(3).contiguous(), kernel.flatten(1), bias)
    return output.permute(0, 3, 1, 2).contiguous(memory_format=layout)


def _conv_backward_by_matmul(
    grad: Tensor,
    x: Tensor,
    weight: Tensor,
    needs_grad: Sequence[bool],
    layout: torch.memory_format,
    stride: Pair,
    padding: Pair,
) -> ConvolutionGradients:
    """Return a 2D convolution's gradients for (x, weight, bias), computed by matrix products.

    `grad` is the gradient of the convolution's output. A result is None if its entry of
    `needs_grad` is false. The gradient for x has the memory format `layout`.
    """
    kernel, remaining = _crop_kernel_for_1x1_input(x, weight, padding)
    rows = grad.permute(0, 2, 3, 1).flatten(0, 2)
    grad_x = grad_weight = None
    if needs_grad[0]:
        columns = (rows @ kernel.flatten(1)).unflatten(0, (len(x), -1)).transpose(1, 2)
        grad_x = F.fold(columns, x.shape[2:], kernel.shape[2:], 1, remaining, stride)
        grad_x = grad_x.contiguous(memory_format=layout)
    if needs_grad[1]:
        patches = _extract_patches(x, kernel, stride, remaining).reshape(len(rows), -1)
        grad_weight = (rows.T @ patches).view(kernel.shape)
        grad_weight = grad_weight if kernel is weight else _pad_images(grad_weight, padding)
    return grad_x, grad_weight, rows.sum(0) if needs_grad[2] else None


def _crop_kernel_for_1x1_input(x: Tensor, weight: Tensor, padding: Pair) -> tuple[Tensor, Pair]:
    """Return the (kernel, padding) to convolve x with, reduced to the center for 1x1 images.

    With "same" padding around a single pixel, all other weights only multiply zeros, so a 1x1
    kernel without padding is equivalent. Otherwise `weight` and `padding` are returned unchanged.
    """
    if x.shape[2:] == (1, 1) and list(weight.shape[2:]) == [2 * side + 1 for side in padding]:
        return weight[:, :, padding[0], padding[1], None, None].contiguous(), (0, 0)
    return weight, padding


def _extract_patches(x: Tensor, kernel: Tensor, stride: Pair, padding: Pair) -> Tensor:
    """Pad images x [B, C, H, W], and return the input patch of each output pixel of a convolution.

    The result is [B, H', W', C, h, w] for a kernel of size h x w and an output of size H' x W'.
    """
    rows = _pad_images(x, padding).unfold(2, kernel.shape[2], stride[0])
    return rows.unfold(3, kernel.shape[3], stride[1]).permute(0, 2, 3, 1, 4, 5)


def _pad_images(images: Tensor, padding: Pair) -> Tensor:
    return F.pad(images, [padding[1], padding[1], padding[0], padding[0]])
