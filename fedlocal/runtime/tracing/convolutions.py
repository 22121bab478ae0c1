"""Replace a traced graph's convolutions of many channels by faster algorithms.

On very small images, as in the last layers of a ResNet on 32x32 images, they become matrix
products. oneDNN reorders all weights at every call and multiplies the padding, which on an image of
one pixel meets eight ninths of a 3x3 kernel.

Other 3x3 convolutions use Winograd's algorithm F(2x2, 3x3), in which a tile of 2x2 output pixels
takes 16 multiplications in place of 36 for each pair of channels. Tiles and kernels are
transformed, multiplied as 16 matrices, and transformed back. Results of both differ by rounding.

Reference: Lavin, Gray. Fast Algorithms for Convolutional Neural Networks. 2016.
https://arxiv.org/abs/1509.09308
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.fx import GraphModule, Node
from torch.nn import functional as F

from fedlocal.runtime.tracing.graph_passes import (
    depends_on_strides,
    get_convolution_groups,
    has_in_place_ops,
)

aten = torch.ops.aten

Pair = tuple[int, ...]
# Gradients with respect to the images, the weight and the bias; None where one is not wanted.
ConvolutionGradients = tuple[Tensor | None, Tensor | None, Tensor | None]

# Products are faster for at most this many output pixels, and more than this many weights for each.
MAX_OUTPUT_PIXELS = 16
WEIGHTS_PER_PIXEL = 1 << 16

# With fewer input or output channels, transforming the tiles costs more than the products save.
MIN_CHANNELS = 128
# The same holds for transforming the kernels, with fewer tiles in a batch.
MIN_TILES = 64
# Tiles that are transformed at once, so that they stay in the cache; at least those of one image.
TILES_PER_BLOCK = 512

# The paper's matrices G and A: the transforms of 3 weights and of 2 pixels along one axis.
_KERNEL_TRANSFORM = ((1, 0, 0), (0.5, 0.5, 0.5), (0.5, -0.5, 0.5), (0, 0, 1))
_TILE_TRANSFORM = ((1, 0), (1, 1), (1, -1), (0, -1))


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


def _replace_convolutions(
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
            geometry = _read_convolution_geometry(node, weight, *options[:4])
            if geometry and is_faster(geometry):
                node.target = forward_fn
                node.args = x, weight, bias, _choose_output_memory_format(x, node), *options[:2]
        else:
            grad, x, weight, _, *options, wanted = arguments
            geometry = _read_convolution_geometry(grad, weight, *options[:4])
            if geometry and is_faster(geometry):
                grad_x = next((user for user in node.users if user.args[1] == 0), x)
                layout = _choose_output_memory_format(x, grad_x)
                node.target = backward_fn
                node.args = grad, x, weight, wanted, layout, *options[:2]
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
    if not is_ordinary:
        return None
    return ConvolutionGeometry(
        images.shape, weight.meta["val"].shape, tuple(stride), tuple(padding)
    )


def _choose_output_memory_format(x: Node, result: Node) -> torch.memory_format:
    """Return the memory format, channels-last or contiguous, for a replaced convolution's result.

    It is the format that torch would give the `result` for the input `x`, on which a following
    group norm relies.
    """
    # The traced values do not show the layout that `optimize_cpu_layouts` has chosen.
    is_channels_last = x.kwargs.get("memory_format") == torch.channels_last
    is_channels_last = is_channels_last or not result.meta["val"].is_contiguous()
    return torch.channels_last if is_channels_last else torch.contiguous_format


def use_matmul_convolutions(graph: GraphModule) -> None:
    """Replace convolutions of many channels on tiny images, and their gradients, by matmuls."""
    _replace_convolutions(graph, _is_matmul_faster, _convolve_by_matmul, _conv_backward_by_matmul)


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


def use_winograd_convolutions(graph: GraphModule) -> None:
    """Rewrite a graph's 3x3 convolutions and their gradients to use Winograd's faster algorithm.

    This applies only with many channels, stride and padding 1, and an even image height and width.
    """
    _replace_convolutions(
        graph, _is_winograd_faster, _convolve_by_winograd, _conv_backward_by_winograd
    )


def _is_winograd_faster(geometry: ConvolutionGeometry) -> bool:
    """Return whether Winograd's algorithm applies to a convolution and is expected to be faster."""
    batch, _, height, width = geometry.output
    return (
        geometry.weight[2:] == (3, 3)
        and geometry.stride == geometry.padding == (1, 1)
        and height % 2 == width % 2 == 0
        and min(geometry.weight[:2]) >= MIN_CHANNELS
        and batch * height * width >= 4 * MIN_TILES
    )


def _convolve_by_winograd(
    x: Tensor, weight: Tensor, bias: Tensor | None, layout: torch.memory_format, *_: Pair
) -> Tensor:
    """Convolve images x [B, C, H, W] with a weight [O, C, 3, 3] by Winograd's algorithm.

    The result has the memory format `layout`. The ignored arguments are stride and padding, both 1.
    """
    kernels = _transform_kernels(weight, _build_2d_transform(_KERNEL_TRANSFORM, x)).mT
    output = _allocate_images(x, len(weight))
    for block in _slice_batch_to_fit_cache(x):
        _write_output_transform(output[block], torch.bmm(_apply_input_transform(x[block]), kernels))
    if bias is not None:
        output += bias[:, None, None]
    return output.contiguous(memory_format=layout)


def _conv_backward_by_winograd(
    grad: Tensor,
    x: Tensor,
    weight: Tensor,
    needs_grad: Sequence[bool],
    layout: torch.memory_format,
    *_: Pair,
) -> ConvolutionGradients:
    """Return a 3x3 convolution's gradients for (x, weight, bias), by Winograd's algorithm.

    `grad` is the gradient of the convolution's output. A result is None if its entry of
    `needs_grad` is false. The gradient for x has the memory format `layout`. The ignored arguments
    are stride and padding, both 1.

    The gradient for x convolves `grad` with the mirrored kernels. The weight gradient is taken from
    this second convolution, with x as its output gradient, so both share the patches of `grad`.
    """
    mirroring = _build_2d_transform(_KERNEL_TRANSFORM, x).flip(1)
    kernels = _transform_kernels(weight, mirroring) if needs_grad[0] else None
    grad_x = _allocate_images(x, x.shape[1]) if needs_grad[0] else None
    sums = x.new_empty(16, *weight.shape[:2]) if needs_grad[1] else None
    for block in _slice_batch_to_fit_cache(x):
        patches = _apply_input_transform(grad[block])
        if grad_x is not None and kernels is not None:
            _write_output_transform(grad_x[block], torch.bmm(patches, kernels))
        if sums is not None:
            # With beta=0, the undefined values of `sums` are not read.
            sums.baddbmm_(patches.mT, _transform_tiles(x[block]), beta=min(block.start, 1))
    grad_weight = None
    if sums is not None:
        grad_weight = (mirroring.T @ sums.flatten(1)).T.contiguous().view(weight.shape)
    return (
        None if grad_x is None else grad_x.contiguous(memory_format=layout),
        grad_weight,
        grad.sum((0, 2, 3)) if needs_grad[2] else None,
    )


def _build_2d_transform(transform: Sequence[Sequence[float]], like: Tensor) -> Tensor:
    """Return the Kronecker product [16, n^2] of a 1D Winograd transform [4, n] with itself.

    It transforms both axes of a flattened n x n tile, and has the dtype and device of `like`.
    """
    matrix = like.new_tensor(transform)
    return torch.kron(matrix, matrix)


def _allocate_images(like: Tensor, channels: int) -> Tensor:
    """Return uninitialized channels-last images [B, channels, H, W], with B, H and W of `like`."""
    return like.new_empty(len(like), *like.shape[2:], channels).permute(0, 3, 1, 2)


def _slice_batch_to_fit_cache(images: Tensor) -> list[slice]:
    """Return slices of the batch axis that divide images [B, C, H, W] into cache-sized blocks.

    A block has about `TILES_PER_BLOCK` tiles of 2x2 pixels, and at least one image.
    """
    size = max(1, 4 * TILES_PER_BLOCK // images.shape[2:].numel())
    return [slice(start, start + size) for start in range(0, len(images), size)]


def _transform_kernels(weight: Tensor, transform: Tensor) -> Tensor:
    """Transform a weight [O, C, 3, 3] to the Winograd domain, [16, O, C].

    `transform` [16, 9] is the matrix that is applied to each flattened 3x3 kernel.
    """
    return (transform @ weight.reshape(-1, 9).T).view(16, *weight.shape[:2])


def _apply_input_transform(images: Tensor) -> Tensor:
    """Apply Winograd's input transform to images [B, C, H, W], and return [16, T, C].

    T is the number of 2x2 tiles in the batch. The 4x4 patch around each tile, zero-padded at the
    image border, gives 16 values per channel.
    """
    batch, channels, height, width = images.shape
    padded = images.new_zeros(batch, height + 2, width + 2, channels)
    padded[:, 1:-1, 1:-1] = images.permute(0, 2, 3, 1)
    return _apply_1d_input_transform(_apply_1d_input_transform(padded, -2), -3).view(
        16, -1, channels
    )


def _apply_1d_input_transform(images: Tensor, axis: int) -> Tensor:
    """Apply Winograd's 1D input transform (B^T in Lavin and Gray) along one axis of the images.

    Each window of 4 pixels, taken at stride 2, gives 4 values, which lie along a new first axis.
    """
    first, second, third, fourth = images.unfold(axis, 4, 2).unbind(-1)
    results = images.new_empty(4, *first.shape)
    torch.sub(first, third, out=results[0])
    torch.add(second, third, out=results[1])
    torch.sub(third, second, out=results[2])
    torch.sub(second, fourth, out=results[3])
    return results


def _view_tiles(images: Tensor) -> Tensor:
    """View images [B, C, H, W] as 2x2 tiles, [2, 2, B, H / 2, W / 2, C].

    The first two axes are the row and the column within a tile.
    """
    return images.unflatten(3, (-1, 2)).unflatten(2, (-1, 2)).permute(3, 5, 0, 2, 4, 1)


def _transform_tiles(images: Tensor) -> Tensor:
    """Transform the T 2x2 tiles of images [B, C, H, W] to the Winograd domain, [16, T, C]."""
    tiles = _view_tiles(images).reshape(4, -1)
    return (_build_2d_transform(_TILE_TRANSFORM, images) @ tiles).view(16, -1, images.shape[1])


def _write_output_transform(out_images: Tensor, products: Tensor) -> None:
    """Apply Winograd's output transform to `products`, and write the pixels into `out_images`.

    `products` [16, T, C] are the products of transformed patches and kernels, for each of the T 2x2
    tiles of the output images [B, C, H, W].
    """
    tiles = _view_tiles(out_images)
    tiles.copy_(
        (_build_2d_transform(_TILE_TRANSFORM, out_images).T @ products.flatten(1)).view(tiles.shape)
    )
