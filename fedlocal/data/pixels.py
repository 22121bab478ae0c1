"""Resize and normalize images that are stored as bytes."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

if TYPE_CHECKING:
    from PIL.Image import Image


def standardize_uint8_images(
    images: NDArray[np.uint8], mean: Sequence[float], std: Sequence[float]
) -> Tensor:
    """Scale bytes to 0..1, then subtract `mean` and divide by `std`, channel by channel.

    Args:
        images: [n, C, H, W].
        mean: One per channel, on the 0..1 scale.
        std: One per channel, on the 0..1 scale.

    Returns:
        float32 [n, C, H, W].
    """
    x = torch.from_numpy(images.astype(np.float32, order="C"))
    # In place: `x` is a copy, and an image set is the largest thing in memory.
    return standardize_in_place(x.div_(255.0), mean, std)


def standardize_in_place(x: Tensor, mean: Sequence[float], std: Sequence[float]) -> Tensor:
    """Subtract `mean` from float images [n, C, H, W] and divide by `std`, channel by channel."""
    dtype = torch.promote_types(x.dtype, torch.get_default_dtype())
    x.sub_(torch.tensor(mean, dtype=dtype).view(-1, 1, 1))
    return x.div_(torch.tensor(std, dtype=dtype).view(-1, 1, 1))


class Scale(NamedTuple):
    """The mean and std tensors with which uint8 images are normalized on the training device.

    Attributes:
        mean: Mean of each channel for pixel values from 0 to 1, [C, 1, 1], in the run's dtype.
        std: Standard deviation of each channel, in the same form.
    """

    mean: Tensor
    std: Tensor

    def normalize(self, x: Tensor) -> Tensor:
        """Convert uint8 images [..., C, H, W] to normalized floats."""
        return (x.to(self.mean.dtype) / 255.0 - self.mean) / self.std


@dataclass(frozen=True)
class Pixels:
    """Normalization of uint8 images: (byte / 255 - mean) / std, channel by channel.

    Images kept as bytes take a quarter of the memory; a mini-batch is converted to floats on the
    device.

    Attributes:
        mean: One per channel, on the 0..1 scale.
        std: One per channel, on the 0..1 scale.
    """

    mean: tuple[float, ...]
    std: tuple[float, ...]

    def check(self, x: Tensor) -> None:
        """Raise ValueError unless inputs [n, ...] are images as bytes, with this many channels."""
        if x.dtype != torch.uint8 or x.dim() != 4 or x.shape[1] != len(self.mean):
            raise ValueError(
                f"pixels={self} needs uint8 images [n, {len(self.mean)}, H, W], got {x.dtype}"
                f" {list(x.shape)}; leave pixels out where inputs are already floating-point"
            )

    def scale(self, like: Tensor) -> Scale:
        """Return the mean and standard deviation in the dtype and on the device of `like`."""
        return Scale(*(like.new_tensor(each).view(-1, 1, 1) for each in (self.mean, self.std)))


# The usual choice for photographs of unknown origin.
IMAGENET = Pixels((0.485, 0.456, 0.406), (0.229, 0.224, 0.225))
# Gray images get the means of its constants.
IMAGENET_BY_CHANNELS = {3: IMAGENET, 1: Pixels((0.449,), (0.226,))}


def check_channels(channels: int) -> None:
    """Raise ValueError unless image files can be read with this number of channels."""
    if channels not in IMAGENET_BY_CHANNELS or isinstance(channels, bool):
        raise ValueError(f"dataset.channels must be 1 (gray) or 3 (RGB), got {channels!r}")


def has_high_bit_depth(image: Image) -> bool:
    """Return whether an image that is opened, and not yet loaded, has more than 8 bits a channel.

    Pillow truncates such channels: it clips grayscale at 255, and keeps the high byte of colors.
    """
    return image.mode[0] in "IF" or ";16" in str(getattr(image, "tile", ""))


def stretch(image: Image, size: int) -> Image:
    """Resize the whole image to a square, whatever its shape."""
    return image.resize((size, size))


def crop(image: Image, size: int) -> Image:
    """Resize the shorter side to `size`, and center-crop the image to a square."""
    from PIL import Image, ImageOps

    return ImageOps.fit(image, (size, size), Image.Resampling.BILINEAR)
