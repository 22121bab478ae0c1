"""Normalize a dataset's images according to `dataset.normalize`, and record the mean and std."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from math import isfinite
from numbers import Real

import torch
from torch import Tensor

from fedlocal.data.dataset import Dataset
from fedlocal.data.lazy.inputs import materialize_if_streamed
from fedlocal.data.pixels import IMAGENET, Pixels, standardize_in_place
from fedlocal.utils.checks import did_you_mean
from fedlocal.utils.machine.systems import quote_argument
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

Normalize = str | Mapping[str, Sequence[float] | float] | None

UNIT_SCALING = Pixels((0.0,), (1.0,))
# None stands for the constants of the dataset.
_SCALING_PRESETS = {
    "unit": UNIT_SCALING,
    "symmetric": Pixels((0.5,), (0.5,)),
    "standard": None,
    "imagenet": IMAGENET,
}
_EXAMPLE_SETTING = quote_argument("dataset.normalize={mean:[0.5],std:[0.25]}")
# Taken from training examples; see `Dataset.learnt`.
FITTED_STATISTICS = "means and deviations of the images' channels"


def get_image_normalization(dataset: Dataset) -> Pixels | None:
    """Return the mean and std by which a model's input images are scaled; None if unknown."""
    return dataset.scaling or dataset.pixels


def normalize_images(data: Dataset, normalize: Normalize) -> Dataset:
    """Return a dataset with its images normalized by a per-channel mean and std.

    Float images are changed in place. For uint8 images, the mean and std are only recorded in
    `Dataset.pixels`, to be applied to each batch.

    Args:
        data: Images are [n, C, H, W] or [n, H, W]: floats from 0 to 1, or bytes with `pixels`.
        normalize: "unit" (0 to 1), "symmetric" (-1 to 1), "imagenet", "standard" (the statistics of
            the training images), or a mean and std. None keeps the inputs as they are, whether they
            are images or not.

    Raises:
        ValueError: The inputs are not such images, or `normalize` is invalid.
    """
    parts = [x for x in (data.x_train, data.x_test, data.x_val) if x is not None and x.numel()]
    if normalize is None and data.pixels is not None:
        return data
    if problem := _explain_why_not_normalizable(data, parts):
        if normalize is None:
            return data
        if normalize == "standard":
            return _standardize_any_range(data, parts)
        raise ValueError(f"dataset.normalize is for images, but the inputs of {problem}")
    parts = [x if x.dim() == 4 else x[:, None] for x in parts]
    pixels = resolve_mean_std("unit" if normalize is None else normalize, parts[0].shape[1])
    if pixels is None:
        pixels = _measure_mean_std(parts[0])
        data = replace(data, learnt=(*data.learnt, FITTED_STATISTICS))
    if data.pixels is not None:
        return replace(data, pixels=pixels)
    for x in parts:
        standardize_in_place(x, pixels.mean, pixels.std)
    return replace(data, scaling=pixels)


def open_normalized_image_stream(
    open_dataset: Callable[[Pixels], Dataset], normalize: Normalize, channels: int = 3
) -> Dataset:
    """Open a dataset of images that are read from disk and normalized batch by batch.

    Args:
        open_dataset: Opens the dataset, given the per-channel mean and std to apply.
        normalize: A preset name, or a mean and std. "standard" measures these on the training
            images, which takes two passes over them.
        channels: Number of channels of the images.
    """
    fixed = resolve_mean_std(normalize, channels)
    pixels = fixed or _measure_mean_std(open_dataset(UNIT_SCALING).x_train)
    data = open_dataset(pixels)
    return replace(
        data, scaling=pixels, learnt=data.learnt if fixed else (*data.learnt, FITTED_STATISTICS)
    )


def _standardize_any_range(data: Dataset, inputs_by_split: Sequence[Tensor]) -> Dataset:
    """Standardize images in place with the training set's per-channel mean and std.

    Unlike the other scalings, `normalize="standard"` does not depend on the range of the inputs, so
    a recipe can apply it to any data. Inputs that are not images stay unchanged, with a warning.
    The training inputs come first in `inputs_by_split`.
    """
    if data.x_train.dim() not in (3, 4) or not data.x_train.numel():
        log.warning("dataset.normalize has no effect: the inputs of %s are not images", data.name)
        return data
    inputs_by_split = [x if x.dim() == 4 else x[:, None] for x in inputs_by_split]
    measured = _measure_mean_std(inputs_by_split[0])
    for x in inputs_by_split:
        standardize_in_place(x, measured.mean, measured.std)
    return replace(data, learnt=(*data.learnt, FITTED_STATISTICS))


def resolve_mean_std(normalize: Normalize, channels: int) -> Pixels | None:
    """Return the per-channel mean and std that a `dataset.normalize` setting specifies.

    The result is None if the setting is None or "standard", whose values depend on the dataset.

    Args:
        normalize: None, a name, or `{"mean": ..., "std": ...}` on the 0..1 scale, each with one
            number per channel or one for all channels.
        channels: Number of channels of the images.

    Raises:
        ValueError: An unknown name, or constants that do not fit.

    >>> resolve_mean_std("symmetric", 3)
    Pixels(mean=(0.5, 0.5, 0.5), std=(0.5, 0.5, 0.5))
    """
    parsed = None if normalize is None else _parse_normalize_setting(normalize)
    if parsed is None:
        return None
    for values in (parsed.mean, parsed.std):
        if len(values) not in (1, channels):
            raise ValueError(
                f"dataset.normalize={normalize} has constants for {len(values)} channels, but the"
                f" images have {channels}; use standard, or give constants: {_EXAMPLE_SETTING}"
            )
    return Pixels(*(values * (channels // len(values)) for values in (parsed.mean, parsed.std)))


def _parse_normalize_setting(normalize: object) -> Pixels | None:
    """Convert the setting `dataset.normalize` to a validated mean and std.

    The setting is a preset name such as "imagenet", or a mapping with "mean" and "std". The preset
    "standard" gives None, because its values depend on the dataset.
    """
    if isinstance(normalize, str) and normalize in _SCALING_PRESETS:
        return _SCALING_PRESETS[normalize]
    if not isinstance(normalize, Mapping) or {*normalize} != {"mean", "std"}:
        hint = did_you_mean(normalize, _SCALING_PRESETS) if isinstance(normalize, str) else ""
        raise ValueError(
            f"dataset.normalize must be {', '.join(_SCALING_PRESETS)}, null or a mean and a"
            f" std as in {_EXAMPLE_SETTING}, got {normalize!r}{hint}"
        )
    mean = _parse_channel_values("mean", normalize["mean"])
    std = _parse_channel_values("std", normalize["std"])
    if min(std) <= 0:
        raise ValueError(f"dataset.normalize.std must be above 0, got {[*std]}")
    if not 0 <= min(mean) <= max(mean) <= 1 or max(std) > 1:
        raise ValueError(
            f"dataset.normalize takes constants from 0 to 1, got mean {[*mean]} and std {[*std]};"
            " divide constants for bytes by 255"
        )
    return Pixels(mean, std)


def _parse_channel_values(key: str, setting: object) -> tuple[float, ...]:
    """Convert the mean or std, a number or a list with one per channel, to a tuple of floats."""
    values = [*setting] if isinstance(setting, Sequence) else [setting]
    numbers = [float(v) for v in values if isinstance(v, Real) and not isinstance(v, bool)]
    if not values or len(numbers) < len(values) or not all(map(isfinite, numbers)):
        raise ValueError(
            f"dataset.normalize.{key} must be a number or a list of numbers, got {setting!r}"
        )
    return tuple(numbers)


def _explain_why_not_normalizable(data: Dataset, inputs_by_split: Sequence[Tensor]) -> str:
    """Explain why a dataset's inputs cannot be normalized as images; return "" if they can.

    They must be shaped like images, and be uint8 pixels or lie between 0 and 1. `inputs_by_split`
    holds the input tensors of the training, test and validation sets.
    """
    if data.x_train.dim() not in (3, 4) or not data.x_train.numel():
        return (
            f"{data.name} are {list(data.x_train.shape)}; images are [n, C, H, W] or [n, H, W]."
            " For other inputs set dataset.normalize=null"
        )
    if data.pixels is not None:
        return ""
    low = min(float(x.amin()) for x in inputs_by_split)
    high = max(float(x.amax()) for x in inputs_by_split)
    if low < 0 or high > 1:
        return (
            f"{data.name} range from {low:g} to {high:g}; save images as uint8 or as floats from 0"
            " to 1. For inputs that are already scaled set dataset.normalize=null"
        )
    return ""


def _measure_mean_std(images: Tensor) -> Pixels:
    """Compute the per-channel mean and std of images [n, C, H, W].

    uint8 values count as fractions of 255. A constant channel gets the std 1.
    """
    max_value = 1 if images.is_floating_point() else 255
    # A float64 copy of all images may not fit into memory.
    blocks = images.split(max(1, 2**20 // images.shape[1:].numel()))
    count = images.numel() // images.shape[1]
    axes = (0, 2, 3)
    each = [
        (x.double().sum(axes, keepdim=True), x.amin(axes), x.amax(axes))
        for x in map(materialize_if_streamed, blocks)
    ]
    sums, lows, highs = map(torch.stack, zip(*each, strict=True))
    mean = sums.sum(0) / count
    squares = torch.stack([(x.double() - mean).square().sum(axes) for x in blocks]).sum(0)
    std = torch.where(lows.amin(0) == highs.amax(0), max_value, (squares / count).sqrt())
    return Pixels(*(tuple((each.flatten() / max_value).tolist()) for each in (mean, std)))
