"""Pad, crop and rotate a batch of images by gathering pixels, which `torch.vmap` can batch."""

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from fedlocal.utils.arrays import FloatArray, IntArray

# The value of pixels outside an image, for all channels or for each; None reflects the image.
Fill = float | Sequence[float] | None

# Rotations are computed in fixed point, so every device and dtype picks the same pixels.
_FIXED_POINT_ONE = 2**30


def crop_images(x: Tensor, rows: Tensor, columns: Tensor, padding: int, fill: Fill) -> Tensor:
    """Pad a batch of images, and crop each one to its own rows and columns.

    Args:
        x: The images, [B, C, H, W].
        rows: Indices of the rows to keep from each padded image, [B, H].
        columns: Indices of the columns to keep from each padded image, [B, W].
        padding: Number of pixels added on each side.
        fill: Value of the added pixels, or one value per channel; None reflects the image.
    """
    if fill is None:
        height, width = x.shape[-2:]
        rows = _reflect_indices(rows - padding, height)
        columns = _reflect_indices(columns - padding, width)
    else:
        x = _pad_images(x, padding, fill)
    return take_pixels(x, rows[:, :, None], columns[:, None, :])


def compute_fixed_point_cos_sin(degrees: FloatArray) -> IntArray:
    """Convert angles in degrees to integer (cosine, sine) pairs, along a new last axis.

    The values are scaled by 2^30. Rotating in integer arithmetic selects the same pixels on every
    device.
    """
    angles = np.deg2rad(degrees)
    return np.rint(_FIXED_POINT_ONE * np.stack([np.cos(angles), np.sin(angles)], -1)).astype(
        np.int64
    )


def rotate_images(x: Tensor, rotations: Tensor, fill: Fill) -> Tensor:
    """Rotate images [B, C, H, W] counterclockwise, with nearest-neighbor sampling.

    Args:
        x: The images.
        rotations: Cosine and sine of each image's angle, as integers scaled by 2^30, [B, 2].
        fill: Value of the pixels outside an image, or one value per channel; None reflects the
            image.
    """
    height, width = x.shape[-2:]
    cos, sin = rotations[:, None, None].unbind(-1)
    # Twice the distances from the center, which are whole numbers.
    down = torch.arange(1 - height, height, 2, device=x.device).unsqueeze(1)
    across = torch.arange(1 - width, width, 2, device=x.device)
    rows = (sin * across + cos * down + height * _FIXED_POINT_ONE) // (2 * _FIXED_POINT_ONE)
    columns = (cos * across - sin * down + width * _FIXED_POINT_ONE) // (2 * _FIXED_POINT_ONE)
    if fill is None:
        return take_pixels(x, _reflect_indices(rows, height), _reflect_indices(columns, width))
    rows = (rows + 1).clamp(0, height + 1)
    columns = (columns + 1).clamp(0, width + 1)
    return take_pixels(_pad_images(x, 1, fill), rows, columns)


def take_pixels(x: Tensor, rows: Tensor, columns: Tensor) -> Tensor:
    """Select pixels from each image of a batch `x` by their row and column indices.

    `x` is [B, C, H_in, W_in], `rows` and `columns` broadcast to [B, H, W], and the result is [B, C,
    H, W].
    """
    places = rows * x.shape[-1] + columns
    return _gather(x.flatten(2), 2, places.flatten(1)[:, None]).unflatten(2, places.shape[1:])


def take_rows(x: Tensor, rows: Tensor) -> Tensor:
    """Select rows from images [B, C, H_in, W] by indices [B, H]; return [B, C, H, W]."""
    return _gather(x, 2, rows[:, None, :, None])


def take_columns(x: Tensor, columns: Tensor) -> Tensor:
    """Select columns from images [B, C, H, W_in] by indices [B, W]; return [B, C, H, W]."""
    return _gather(x, 3, columns[:, None, None, :])


def _gather(x: Tensor, axis: int, indices: Tensor) -> Tensor:
    """Gather along an axis by indices >= 0, which broadcast along the other axes."""
    # `take_along_dim` takes twice as long, since it wraps each index after the broadcast.
    return x.gather(axis, indices.expand(*x.shape[:axis], -1, *x.shape[axis + 1 :]))


def _pad_images(x: Tensor, padding: int, fill: float | Sequence[float]) -> Tensor:
    """Pad all sides of images [B, C, H, W] with a constant, or with one constant per channel."""
    if not isinstance(fill, Sequence):
        return F.pad(x, [padding] * 4, value=fill)
    channels = zip(x.split(1, 1), fill, strict=True)
    return torch.cat([_pad_images(channel, padding, value) for channel, value in channels], 1)


def _reflect_indices(indices: Tensor, size: int) -> Tensor:
    """Reflect row or column indices outside 0..size-1 at the borders of the image."""
    last = size - 1
    return last - (last - indices % max(2 * last, 1)).abs()
