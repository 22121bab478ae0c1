"""Read segmentation masks, with one class per pixel and codes for unlabeled pixels."""

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedlocal.data.dataset import NO_TOKEN
from fedlocal.data.target_check import count_classes, detect_label_offset
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Pascal VOC and Cityscapes mark unlabeled pixels so; in binary masks it is the foreground.
_WHITE_PIXEL = 255


def squeeze_mask_channel(x: NDArray[Any], y: NDArray[Any]) -> NDArray[Any]:
    """Remove the channel axis from segmentation masks `y`, [n, 1, H, W] or [n, H, W, 1].

    H and W are taken from the images `x`. Targets of any other shape are returned unchanged.
    """
    size = x.shape[-2:]
    fits = x.ndim > 2 and y.shape[1:] in ((1, *size), (*size, 1))
    return y.reshape(len(y), *size) if fits else y


def masks_to_class_indices(
    masks: Mapping[str, NDArray[Any]], num_classes: int | None, location: str
) -> tuple[dict[str, NDArray[np.int64]], int]:
    """Convert the pixel values of segmentation masks to class indices that count from 0.

    Unlabeled pixels (-1, or 255 unless there are that many classes) become -100, which the loss
    ignores. In binary masks of 0 and 255, the value 255 becomes class 1.

    Args:
        masks: Whole numbers [n, H, W] of each split.
        num_classes: None takes the largest class plus one.
        location: The file, for messages.

    Returns:
        The converted masks of each split, and the number of classes.
    """
    raw_values = np.unique(np.concatenate([np.unique(y) for y in masks.values()])).astype(np.int64)
    labels = np.where(raw_values == -1, NO_TOKEN, raw_values)
    if (
        _WHITE_PIXEL in raw_values
        and (num_classes or raw_values[raw_values != _WHITE_PIXEL].max(initial=0) + 2)
        <= _WHITE_PIXEL
    ):
        is_binary = {*raw_values[raw_values >= 0].tolist()} == {
            0,
            _WHITE_PIXEL,
        } and num_classes in (
            None,
            2,
        )
        labels[raw_values == _WHITE_PIXEL] = 1 if is_binary else NO_TOKEN
    for value, label in zip(
        raw_values[labels != raw_values], labels[labels != raw_values], strict=True
    ):
        role = "class 1" if label == 1 else "an unlabeled pixel, which loss and metrics ignore"
        log.warning("%s: %d in the masks is read as %s", location, value, role)
    labeled = labels != NO_TOKEN
    if detect_label_offset(labels[labeled], num_classes):
        log.warning("%s: labels count from 1; they become 0 to %d", location, labels.max() - 1)
        labels[labeled] -= 1
    classes = {key: labels[np.searchsorted(raw_values, y)] for key, y in masks.items()}
    return classes, num_classes or count_classes(labels[labeled], location)
