"""Describe the size and scaling of a network's input images, as in `image_format.json`."""

import json
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from omegaconf import DictConfig
from torch import nn

from fedlocal.data.dataset import Dataset
from fedlocal.data.loaders.vision.scaling import get_image_normalization
from fedlocal.data.pixels import Pixels
from fedlocal.migrations import FORMAT, upgrade
from fedlocal.models.libraries import ImageInput
from fedlocal.settings.targets import locate_target
from fedlocal.utils.files.reading import read_json, wrap_parse_errors

_CHANNELS = (), (1,), (3,)
# The loaders that bring files to `dataset.size`.
_RESIZE_MODES = {
    "vision.imagefolder": "stretch",
    "nodes.on_nodes": "stretch",
    "vision.imagenet": "crop",
}


@dataclass(frozen=True)
class ImageReading:
    """The preprocessing settings that turn an image file into a classifier's input tensor.

    Attributes:
        shape: The shape of an input, [C, H, W] or [H, W].
        scaling: Mean and std that normalize pixel values in [0, 1].
        fit: How images of another size are resized, "stretch" or "crop"; None rejects such images.
        background: The color that replaces transparent pixels; None rejects such pixels.
        classes: The class names, by output index.
    """

    shape: tuple[int, ...]
    scaling: Pixels
    fit: str | None
    background: tuple[int, ...] | None
    classes: tuple[str, ...]


@dataclass(frozen=True)
class ImageFormat:
    """The size and normalization of the images that reach a network's first layer.

    A run saves this as `image_format.json`, so that later uses of its weights can match it.

    Attributes:
        size: Height and width; empty for flattened images.
        scaling: Mean and std that normalize pixel values in [0, 1]; None if unknown.
        pretrained: Whether the model converts the images for pretrained weights.
        transform_input: Whether the network normalizes the images again, as torchvision's
            pretrained GoogLeNet and Inception v3 do.
        reading: How the dataset turns image files into tensors; None if unknown.
    """

    size: tuple[int, ...]
    scaling: Pixels | None
    pretrained: bool
    transform_input: bool
    reading: ImageReading | None = None

    def to_json(self) -> str:
        """Return the content of `image_format.json`."""
        return json.dumps({"format": FORMAT, "images": asdict(self)}) + "\n"


def infer_image_format(
    dataset: Dataset, model: nn.Module, dataset_config: DictConfig | None = None
) -> ImageFormat | None:
    """Return the size and normalization of the images that reach the model's first layer.

    With the dataset settings `dataset_config`, the result also says how image files are
    preprocessed. Returns None if neither the dataset nor the model declares an image format.
    """
    scaling = get_image_normalization(dataset)
    conversion = vars(model).get("image_input")
    if not isinstance(conversion, ImageInput):
        if scaling is None:
            return None
        conversion = ImageInput(None, None, None)
    shape = tuple(dataset.input_shape)
    return ImageFormat(
        size=conversion.size or (shape[-2:] if len(shape) > 1 else ()),
        scaling=(conversion.given and conversion.expected) or scaling,
        pretrained=conversion.expected is not None,
        transform_input=getattr(model, "transform_input", False) is True,
        reading=None if dataset_config is None else _infer_reading(dataset, dataset_config),
    )


def _infer_reading(dataset: Dataset, dataset_config: DictConfig) -> ImageReading | None:
    """Return how the dataset configured by `dataset_config` turns image files into model inputs.

    Returns None unless the dataset has labeled images with a known scaling.
    """
    scaling = get_image_normalization(dataset)
    shape = dataset.input_shape
    if scaling is None or not dataset.has_labels or len(shape) < 2 or shape[:-2] not in _CHANNELS:
        return None
    loader = getattr(locate_target("dataset", dataset_config._target_), "__module__", "")
    mode = _RESIZE_MODES.get(loader.removeprefix("fedlocal.data.loaders."))
    fit = mode if dataset_config.get("size") else None
    background = tuple(color) if fit and (color := dataset_config.get("background")) else None
    holder = dataset.preparation.target if dataset.preparation else dataset.vocabulary
    names = getattr(holder, "classes", None) or ()
    names = names if len(names) == dataset.num_outputs else range(dataset.num_outputs)
    return ImageReading(shape, scaling, fit, background, tuple(map(str, names)))


def read_image_format(path: Path) -> ImageFormat:
    """Read a run's `image_format.json`; raise ValueError if it is damaged, or of a later format."""

    def parse_scaling(entry: dict[str, Any]) -> Pixels:
        return Pixels(*(tuple(map(float, entry[key])) for key in ("mean", "std")))

    content = read_json(path)
    with wrap_parse_errors(path, "the image format of a run", "restore the file, or remove it"):
        images = upgrade("image_format", content, path)["images"]
        if reading := images.get("reading"):
            if reading["fit"] not in (None, *_RESIZE_MODES.values()):
                raise ValueError(f"the fit {reading['fit']!r} is unknown")
            reading = ImageReading(
                shape=tuple(map(int, reading["shape"])),
                scaling=parse_scaling(reading["scaling"]),
                fit=reading["fit"],
                background=reading["background"] and tuple(map(int, reading["background"])),
                classes=tuple(map(str, reading["classes"])),
            )
        return ImageFormat(
            size=tuple(map(int, images["size"])),
            scaling=images["scaling"] and parse_scaling(images["scaling"]),
            pretrained=images["pretrained"],
            transform_input=images["transform_input"],
            reading=reading,
        )
