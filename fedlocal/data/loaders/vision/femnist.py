"""FEMNIST as Flower Datasets publishes it, with each writer as a natural client.

The repository flwrlabs/femnist has one split, with the columns image, writer_id, hsf_id (not used)
and character.

    Caldas et al. LEAF: A Benchmark for Federated Settings. 2018. https://arxiv.org/abs/1812.01097
"""

import string
from io import BytesIO
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedlocal.data.dataset import Dataset
from fedlocal.data.loaders.flwrlabs import UnsplitTable, load_flwrlabs_table
from fedlocal.data.loaders.text.stored_vocabulary import Vocabulary
from fedlocal.data.loaders.vision.image_cache import has_high_bit_depth
from fedlocal.data.loaders.vision.scaling import (
    UNIT_SCALING,
    Normalize,
    normalize_images,
    resolve_mean_std,
)
from fedlocal.data.stratified_split import check_test_fraction, split_within_clients
from fedlocal.utils.reading import wrap_parse_errors

_CLASS_NAMES = tuple(string.digits + string.ascii_uppercase + string.ascii_lowercase)
_IMAGE_SIZE = 28
# Number of encoded images that are Python objects at a time.
_IMAGES_PER_BLOCK = 4096


def femnist(
    path: str | Path | None = None,
    download: bool = False,
    revision: str | None = None,
    test_fraction: float = 0.2,
    seed: int = 0,
    normalize: Normalize = None,
) -> Dataset:
    """Load flwrlabs/femnist: 814,277 handwritten digits and letters of 3,597 writers.

    Args:
        path: A local copy: the repository's folder, or the output of `save_to_disk`. None reads
            the cache of the package `datasets`.
        download: Whether the data may be downloaded from the Hugging Face Hub into that cache.
        revision: A branch, tag or commit of the repository; None for the latest version.
        test_fraction: Fraction of each writer's images, drawn at random, to test on.
        seed: Seed of that split.
        normalize: Scaling of images: "unit" (0 to 1), "symmetric" (-1 to 1), "standard" (by the
            training images' mean and std), or `{"mean": [...], "std": [...]}`. None is "unit".

    Returns:
        uint8 images [n, 1, 28, 28] with their `pixels`, and 62 classes: 0-9, A-Z and a-z. Client
        ids follow the sorted names of the writers.

    Raises:
        OSError: There is no copy, and the data may not or cannot be downloaded.
        ValueError: A copy with other columns or images, or a setting out of range.
    """
    # Before the images are downloaded and decoded.
    check_test_fraction(test_fraction)
    resolve_mean_std(normalize, channels=1)
    split = load_flwrlabs_table(
        "femnist", ("image", "writer_id", "character"), path, revision, download
    )
    names, client_ids = split.read_client_ids("writer_id")
    train, test = split_within_clients(client_ids, len(client_ids), test_fraction, seed)
    with wrap_parse_errors(
        Path(split.source), "FEMNIST", "give an unchanged copy of flwrlabs/femnist"
    ):
        y = torch.tensor(split.table["character"].cast("int64").to_numpy())
        x = torch.from_numpy(_decode_images(split))
    data = Dataset(
        "femnist",
        x[train],
        y[train],
        x[test],
        y[test],
        len(_CLASS_NAMES),
        client_ids=client_ids[train],
        pixels=UNIT_SCALING,
        test_client_ids=client_ids[test],
        client_names=names,
        learnt=(),
        set_aside=("test",),
        vocabulary=Vocabulary(classes=_CLASS_NAMES),
    )
    return normalize_images(data, normalize)


def _decode_images(split: UnsplitTable) -> NDArray[np.uint8]:
    """Decode the `image` column of the FEMNIST table into one array, [n, 1, 28, 28]."""
    files = split.table.select(["image"]).flatten()["image.bytes"]
    images = np.empty((len(files), 1, _IMAGE_SIZE, _IMAGE_SIZE), np.uint8)
    for first in range(0, len(files), _IMAGES_PER_BLOCK):
        for row, file in enumerate(files.slice(first, _IMAGES_PER_BLOCK).to_pylist(), first):
            try:
                images[row, 0] = _decode_image(file)
            except (OSError, ValueError) as error:
                raise ValueError(f"the image in row {row}: {error}") from error
    return images


def _decode_image(image_bytes: bytes) -> NDArray[Any]:
    """Decode a PNG or JPEG of 28 x 28 pixels to a grayscale array."""
    from PIL import Image

    with Image.open(BytesIO(image_bytes), formats=("PNG", "JPEG")) as image:
        if image.size != (_IMAGE_SIZE, _IMAGE_SIZE) or has_high_bit_depth(image):
            raise ValueError(
                f"it has {image.width} x {image.height} pixels of mode {image.mode}, not"
                f" {_IMAGE_SIZE} x {_IMAGE_SIZE} of 8 bits"
            )
        return np.asarray(image if image.mode == "L" else image.convert("L"))
