"""The size and scaling of the images that reach a network's layers, and the file that has them."""

import json
from dataclasses import asdict, dataclass
from pathlib import Path

from torch import nn

from fedlocal.data.dataset import Dataset
from fedlocal.data.loaders.vision.scaling import scaling_of
from fedlocal.data.pixels import Pixels
from fedlocal.models.image_input import ImageInput
from fedlocal.utils.formats import FORMAT, check_format
from fedlocal.utils.reading import parsing, read_json


@dataclass(frozen=True)
class ImageFormat:
    """The images after the dataset's and the model's conversions.

    Attributes:
        size: Height and width; empty for flattened images.
        scaling: Mean and std by which values from 0 to 1 are scaled; None if unknown.
        pretrained: Whether the model converts the images for pretrained weights.
        transform_input: Whether the network scales them again, as torchvision's pretrained
            GoogLeNet and Inception v3 do.
    """

    size: tuple[int, ...]
    scaling: Pixels | None
    pretrained: bool
    transform_input: bool

    def to_json(self) -> str:
        """Return the content of `image_format.json`."""
        return json.dumps({"format": FORMAT, "images": asdict(self)}) + "\n"


def image_format_of(dataset: Dataset, model: nn.Module) -> ImageFormat | None:
    """Return the format of the images that a model's layers get; None if no format is known."""
    scaling, conversion = scaling_of(dataset), vars(model).get("image_input")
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
    )


def read_image_format(path: Path) -> ImageFormat:
    """Read the file of a run.

    Raises:
        ValueError: The file is damaged, or has a later format.
    """
    content = read_json(path)
    with parsing(path, "the image format of a run", "restore the file, or remove it"):
        check_format(path, content["format"])
        images = content["images"]
        size, scaling = tuple(map(int, images["size"])), images["scaling"]
        if scaling is not None:
            scaling = Pixels(*(tuple(map(float, scaling[key])) for key in ("mean", "std")))
        return ImageFormat(size, scaling, images["pretrained"], images["transform_input"])
