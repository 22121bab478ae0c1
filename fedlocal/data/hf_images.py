"""Convert an image column of a Hugging Face `Dataset` to a tensor."""

from collections.abc import Iterable
from io import BytesIO
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedlocal.data.arrays import is_channels_last
from fedlocal.data.loaders.vision.image_cache import has_high_bit_depth, stretch
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Modes of Pillow with 8 bits a channel at most, and those of them without color.
_SUPPORTED_MODES = {"1", "L", "LA", "P", "PA", "RGB", "RGBA", "CMYK"}
_GRAYSCALE_MODES = {"1", "L", "LA"}
# Notices for images that lose something in RGB.
_CMYK_NOTICE = "are CMYK and became RGB without a color profile"
_HIGH_BIT_DEPTH_NOTICE = (
    "have 16 bits per channel, of which the high 8 are read (dataset=npz keeps all 16 bits)"
)


def read_image_column(
    dataset: Any, column: str, display_name: str, image_size: int | None
) -> Tensor:
    """Decode a Hugging Face image column to float32 [n, C, H, W] with values from 0 to 1.

    A warning is logged for CMYK and 16-bit color images, which lose information.

    Args:
        dataset: The Hugging Face dataset.
        column: The name of the image column.
        display_name: The column's name in messages.
        image_size: Height and width that images are stretched to; None keeps their size.
    """
    rows = dataset.select_columns([column]).with_format(None)
    # `datasets` converts while it decodes, so only the files tell what was lost.
    files = (each[column][0].as_py() for each in rows.with_format("arrow"))
    losses = [
        _describe_lossy_conversion(file, f"{display_name} in row {row}")
        for row, file in enumerate(files)
    ]
    x = _stack_images((row[column] for row in rows), display_name, image_size)
    for loss in (_CMYK_NOTICE, _HIGH_BIT_DEPTH_NOTICE):
        if count := losses.count(loss):
            first = losses.index(loss)
            log.warning(
                "%s: %d images %s; the first is in row %d", display_name, count, loss, first
            )
    return x


def maybe_move_channels_first(x: Tensor, channels_last: bool | None, display_name: str) -> Tensor:
    """Permute images [n, H, W, C] to [n, C, H, W] if `channels_last` is True.

    If it is None and the shape looks channels-last, log a warning and change nothing.
    """
    if channels_last is None and is_channels_last(x.shape):
        log.warning(
            "%s is %s, like channels-last images, but image models take [C, H, W]; set"
            " dataset.channels_last=true to convert it, or false to keep it",
            display_name,
            list(x.shape[1:]),
        )
    return x.permute(0, 3, 1, 2).contiguous() if channels_last else x


def _describe_lossy_conversion(encoded_image: dict[str, Any] | None, image_name: str) -> str | None:
    """Describe what an image loses when converted to 8-bit RGB (CMYK, 16 bits); None if nothing.

    `encoded_image` is an undecoded cell of a Hugging Face image column, with the keys "bytes" and
    "path". A missing image also gives None.

    Raises:
        ValueError: The image has grayscale values above 255, which would be clipped.
    """
    from PIL import Image

    if encoded_image is None or not (
        encoded_image["bytes"] or Path(encoded_image["path"]).is_file()
    ):
        return None
    with Image.open(
        BytesIO(encoded_image["bytes"]) if encoded_image["bytes"] else encoded_image["path"]
    ) as image:
        if image.mode[0] in "IF" and np.asarray(image).max() > 255:
            raise ValueError(_explain_bad_image(image_name, f"of mode {image.mode}"))
        if image.mode == "CMYK":
            return _CMYK_NOTICE
        return (
            _HIGH_BIT_DEPTH_NOTICE
            if image.mode[0] not in "IF" and has_high_bit_depth(image)
            else None
        )


def _explain_bad_image(image_name: str, problem: str) -> str:
    """Return the error message for an unusable image; `problem` is a phrase like "missing"."""
    return (
        f"{image_name} is {problem}; grayscale or RGB images of 8 bits per channel and without"
        " transparent pixels are needed: scale other images to 0..255, or load the raw values with"
        " dataset=npz"
    )


def _stack_images(pil_images: Iterable[Any], display_name: str, image_size: int | None) -> Tensor:
    """Stack PIL images as float32 [n, C, H, W] in 0..1, resized to `image_size` square if set."""
    images = []
    for row, image in enumerate(pil_images):
        if image is None or image.mode not in _SUPPORTED_MODES or _has_transparent_pixels(image):
            found = "missing" if image is None else f"of mode {image.mode}"
            raise ValueError(_explain_bad_image(f"{display_name} in row {row}", found))
        plain = image.convert("L" if image.mode in _GRAYSCALE_MODES else "RGB")
        images.append(
            np.atleast_3d(np.asarray(plain if image_size is None else stretch(plain, image_size)))
        )
    sizes = sorted({image.shape[1::-1] for image in images})
    if len(sizes) > 1:
        raise ValueError(
            f"{display_name} has {len(sizes)} sizes of images, from {sizes[0]} to {sizes[-1]}; set"
            " dataset.size=32, or in Python .map(lambda row: {NAME: row[NAME].resize((32, 32))})"
        )
    # Broadcast grayscale images to RGB if any image has color.
    channels = max(image.shape[2] for image in images)
    bytes_ = np.stack([np.broadcast_to(each, (*each.shape[:2], channels)) for each in images])
    return torch.from_numpy(np.ascontiguousarray(bytes_.transpose(0, 3, 1, 2))).float() / 255


def _has_transparent_pixels(image: Any) -> bool:
    """Return whether a PIL image has any pixel that is not fully opaque."""
    if not image.has_transparency_data:
        return False
    return image.convert("RGBA").getchannel("A").getextrema() != (255, 255)
