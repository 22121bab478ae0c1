"""Load ImageNet and Tiny ImageNet, whose folders are named by WordNet ids, as bytes.

Deng et al. ImageNet: A Large-Scale Hierarchical Image Database. 2009. https://www.image-net.org
Tiny ImageNet: Stanford CS231n. http://cs231n.stanford.edu/tiny-imagenet-200.zip
"""

from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from fedlocal.data.dataset import Dataset
from fedlocal.data.files import require_file
from fedlocal.data.loaders.vision.image_files import ImageFiles, read_images
from fedlocal.data.loaders.vision.imagefolder import is_hidden
from fedlocal.data.loaders.vision.scaling import Normalize, resolve_mean_std
from fedlocal.data.metadata import Vocabulary
from fedlocal.data.pixels import IMAGENET, crop
from fedlocal.utils.files.reading import read_text
from fedlocal.utils.machine.systems import sort_paths

_IMAGE_SUFFIXES = {".jpeg", ".jpg", ".png"}
_ANNOTATIONS_FILE = "val_annotations.txt"


def tiny_imagenet(
    root: str | Path,
    size: int = 64,
    cache: str | None = None,
    normalize: Normalize = None,
    stream: bool = False,
    workers: int = 0,
) -> Dataset:
    """Load Tiny ImageNet: 100,000 + 10,000 photographs, [3, 64, 64], 200 classes, 1.4 GB.

    Args:
        root: Folder `tiny-imagenet-200` as published: `train/WNID/images/*.JPEG`, and `val/images/`
            with `val/val_annotations.txt`; or `val/WNID/...` sorted as `train` is.
        size: Height and width in pixels; the images have 64.
        cache: Folder that caches the decoded images for later runs; None decodes in every run.
        normalize: Scaling of images: "unit" (0 to 1), "symmetric" (-1 to 1), "imagenet" (also for
            "standard" and None), or `{"mean": [...], "std": [...]}`.
        stream: Whether the images stay on disk, and are decoded whenever a batch needs them.
        workers: Number of processes that decode streamed images.

    Returns:
        uint8 images, with the validation set as the test set. The published test set has no labels.

    Raises:
        FileNotFoundError: A folder or file is missing.
        ValueError: An image that cannot be read, or a class that is not in train.
    """
    return _load_imagenet_folder("tiny_imagenet", root, size, cache, normalize, stream, workers)


def imagenet(
    root: str | Path,
    size: int = 64,
    cache: str | None = None,
    normalize: Normalize = None,
    stream: bool = False,
    workers: int = 0,
) -> Dataset:
    """Load ImageNet (ILSVRC 2012) or a subset: 1,281,167 + 50,000 photographs, 1000 classes.

    Classes are numbered in the order of their WordNet ids. Unless they are streamed, all images are
    held in memory, on the device: 16 GB at 64 x 64 pixels, 193 GB at 224 x 224.

    Args:
        root: Folder with `train/WNID/*.JPEG` and `val/WNID/*.JPEG`. The published validation
            images lie in one folder and have to be sorted by class first.
        size: Height and width in pixels: the shorter side is resized to it, and the center is
            cropped.
        cache: Folder that caches the decoded images, so that the next run starts at once. On the
            CPU the cache is memory-mapped, so it need not fit into memory. None decodes in every
            run.
        normalize: Scaling of images: "unit" (0 to 1), "symmetric" (-1 to 1), "standard" (the same
            as "imagenet"), "imagenet", or `{"mean": [...], "std": [...]}`. None is "imagenet".
        stream: Whether the images stay on disk, and are decoded whenever a batch needs them. No
            cache is used then.
        workers: Number of processes that decode streamed images.

    Returns:
        uint8 images, with the validation set as the test set.

    Raises:
        FileNotFoundError: A folder is missing or empty.
        ValueError: An image that cannot be read, or a class that is not in train.
    """
    return _load_imagenet_folder("imagenet", root, size, cache, normalize, stream, workers)


def _load_imagenet_folder(
    dataset_name: str,
    root: str | Path,
    size: int,
    cache: str | None,
    normalize: Normalize,
    stream: bool,
    workers: int,
) -> Dataset:
    """Load an ImageNet-style folder as uint8 images, with its validation set as the test set."""
    root = Path(root).expanduser()
    if size < 1:
        raise ValueError(f"dataset {dataset_name}: size must be >= 1, got {size}")
    pixels = resolve_mean_std(normalize, channels=3) or IMAGENET
    train = _list_class_images(dataset_name, root / "train")
    classes = sorted({label for _, label in train})
    if (root / "val" / _ANNOTATIONS_FILE).is_file():
        val = _read_val_annotations(dataset_name, root / "val")
    else:
        val = _list_class_images(dataset_name, root / "val")
    parts: list[Tensor] = []
    index = {wnid: i for i, wnid in enumerate(classes)}
    for images in (train, val):
        for file, wnid in images:
            if wnid not in index:
                raise ValueError(
                    f"dataset {dataset_name}: {file} belongs to the class {wnid}, which train/"
                    " does not have"
                )
        files = [file for file, _ in images]
        y = torch.from_numpy(np.array([index[wnid] for _, wnid in images], dtype=np.int64))
        if stream:
            on_disk = ImageFiles([*map(str, files)], y.numpy(), size, crop)
            x = on_disk.open_stream(dataset_name, workers)
        else:
            x = read_images(dataset_name, files, size, crop, cache)
        parts += [x, y]
    return Dataset(
        dataset_name,
        *parts,
        num_classes=len(classes),
        pixels=pixels,
        vocabulary=Vocabulary(classes=classes),
        learnt=(),
        set_aside=(),
    )


def _list_class_images(dataset_name: str, folder: Path) -> list[tuple[Path, str]]:
    """Return (file, WordNet id) for every image at any depth in a folder's class subfolders."""
    if not folder.is_dir():
        raise FileNotFoundError(
            f"dataset {dataset_name}: no folder {folder}; it should hold one subfolder of images"
            " per class, named by its WordNet id"
        )
    wnids = sorted(path.name for path in folder.iterdir() if path.is_dir() and not is_hidden(path))
    images = [
        (file, wnid)
        for wnid in wnids
        for file in sort_paths((folder / wnid).rglob("*"))
        if file.suffix.lower() in _IMAGE_SUFFIXES and not _has_hidden_part(file, folder)
    ]
    if not images:
        raise FileNotFoundError(
            f"dataset {dataset_name}: no images in {folder}/WNID/; it has the subfolders"
            f" {wnids[:5]}. Sort the images into one subfolder per class"
        )
    return images


def _has_hidden_part(file: Path, folder: Path) -> bool:
    """Return whether any component of a file's path below `folder` is hidden."""
    return any(is_hidden(Path(part)) for part in file.relative_to(folder).parts)


def _read_val_annotations(dataset_name: str, folder: Path) -> list[tuple[Path, str]]:
    """Return (file, WordNet id) for each line of Tiny ImageNet's val_annotations.txt.

    A line has the name of a file in val/images, its WordNet id and a bounding box.
    """
    lines = read_text(folder / _ANNOTATIONS_FILE).splitlines()
    fields = [line.split("\t") for line in lines if line.strip()]
    short = next((line for line in fields if len(line) < 2), None)
    if short is not None or not fields:
        raise ValueError(
            f"{folder / _ANNOTATIONS_FILE}: a line must have a file and a WordNet id, got {short}"
        )
    return [
        (require_file(folder / "images" / file, dataset_name, "an image"), wnid)
        for file, wnid, *_ in fields
    ]
