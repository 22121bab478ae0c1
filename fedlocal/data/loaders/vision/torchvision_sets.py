"""Image datasets that torchvision downloads: MNIST and three variants, CIFAR and SVHN.

Files in MNIST's format are read here and not by torchvision, whose reader wants them unpacked: ours
also reads the published .gz files, in memory, so that the folder may be read-only.
"""

import math
import os
import warnings
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from fedlocal.data.dataset import Dataset
from fedlocal.data.loaders.vision.scaling import Normalize, resolve_mean_std
from fedlocal.data.pixels import Pixels, standardize_uint8_images
from fedlocal.data.stratified_split import merge_test_into_train
from fedlocal.utils.checks import check_integer
from fedlocal.utils.files.reading import read_decompressed_bytes, wrap_parse_errors

_EMNIST_CLASS_COUNTS = {
    "byclass": 62,
    "bymerge": 47,
    "balanced": 47,
    "letters": 26,
    "digits": 10,
    "mnist": 10,
}
# Mean and standard deviation of the training images, as commonly published.
_PUBLISHED_MEAN_STD = {
    "mnist": Pixels((0.1307,), (0.3081,)),
    "fashion_mnist": Pixels((0.2860,), (0.3530,)),
    "kmnist": Pixels((0.1918,), (0.3483,)),
    "emnist": Pixels((0.1751,), (0.3332,)),
    "cifar10": Pixels((0.4914, 0.4822, 0.4465), (0.2470, 0.2435, 0.2616)),
    "cifar100": Pixels((0.5071, 0.4865, 0.4409), (0.2673, 0.2564, 0.2762)),
    "svhn": Pixels((0.4377, 0.4438, 0.4728), (0.1980, 0.2010, 0.1970)),
}
# MNIST takes 18 GB at this size.
_MAX_IMAGE_SIZE = 256
# Images [n, C, H, W] and labels [n] of the training set, then of the test set.
_TrainTestArrays = list[tuple[NDArray[np.uint8], NDArray[np.int64]]]


def mnist(
    root: str | Path,
    download: bool = False,
    normalize: Normalize = None,
    merge_test: bool = False,
    size: int | None = None,
) -> Dataset:
    """Load MNIST: 60,000 + 10,000 handwritten digits, [1, 28, 28], 10 classes.

    Args:
        root: Folder that holds `MNIST/raw/` with the four idx files, gzipped or not.
        download: Fetch them with torchvision if they are not there.
        normalize: Scaling of images: "unit" (0 to 1), "symmetric" (-1 to 1), "standard" (by the
            dataset's published mean and std), "imagenet", or `{"mean": [...], "std": [...]}`. None
            is "standard".
        merge_test: Whether to append the test set to the training set, which leaves no test set.
        size: Height and width to which images are resized, as by torchvision's `Resize`; None
            keeps them.

    Returns:
        A `Dataset` with float32 inputs.

    Raises:
        FileNotFoundError: A file is missing and download is false.
        ValueError: A damaged file, or a size that is not from 1 to 256.

    Source: LeCun, Bottou, Bengio, Haffner. 1998. http://yann.lecun.com/exdb/mnist/
    """
    if size is not None:
        check_integer("dataset.size", size, 1)
        if size > _MAX_IMAGE_SIZE:
            raise ValueError(
                f"dataset.size must be at most {_MAX_IMAGE_SIZE} for mnist, got {size}"
            )
    parts = _load_idx_arrays("mnist", "MNIST", root, download)
    parts = parts if size is None else [(_resize_images(x, size), y) for x, y in parts]
    return _build_dataset("mnist", parts, 10, normalize, merge_test)


def _resize_images(images: NDArray[np.uint8], size: int) -> NDArray[np.uint8]:
    """Resize grayscale images [n, 1, H, W] bilinearly."""
    from PIL import Image

    resized = np.empty((len(images), 1, size, size), np.uint8)
    for index, image in enumerate(map(Image.fromarray, images[:, 0])):
        resized[index, 0] = np.asarray(image.resize((size, size), Image.Resampling.BILINEAR))
    return resized


def fashion_mnist(
    root: str | Path, download: bool = False, normalize: Normalize = None, merge_test: bool = False
) -> Dataset:
    """Load Fashion-MNIST: 60,000 + 10,000 images of clothes, [1, 28, 28], 10 classes.

    The files are in `root/FashionMNIST/raw/`.
    Source: Xiao, Rasul, Vollgraf. 2017. https://arxiv.org/abs/1708.07747

    Args:
        root: Folder that contains `FashionMNIST/raw/`.
        download: Whether to download the files with torchvision if they are missing.
        normalize: "unit" (0 to 1), "symmetric" (-1 to 1), "imagenet", or a mean and std. None and
            "standard" use the dataset's published mean and std.
        merge_test: Whether to append the test set to the training set, which leaves no test set.
    """
    parts = _load_idx_arrays("fashion_mnist", "FashionMNIST", root, download)
    return _build_dataset("fashion_mnist", parts, 10, normalize, merge_test)


def kmnist(
    root: str | Path, download: bool = False, normalize: Normalize = None, merge_test: bool = False
) -> Dataset:
    """Load Kuzushiji-MNIST: 60,000 + 10,000 cursive Japanese characters, [1, 28, 28], 10 classes.

    The files are in `root/KMNIST/raw/`.
    Source: Clanuwat et al. 2018. https://arxiv.org/abs/1812.01718

    Args:
        root: Folder that contains `KMNIST/raw/`.
        download: Whether to download the files with torchvision if they are missing.
        normalize: "unit" (0 to 1), "symmetric" (-1 to 1), "imagenet", or a mean and std. None and
            "standard" use the dataset's published mean and std.
        merge_test: Whether to append the test set to the training set, which leaves no test set.
    """
    parts = _load_idx_arrays("kmnist", "KMNIST", root, download)
    return _build_dataset("kmnist", parts, 10, normalize, merge_test)


def emnist(
    root: str | Path,
    split: str = "balanced",
    download: bool = False,
    normalize: Normalize = None,
    merge_test: bool = False,
) -> Dataset:
    """Load EMNIST: handwritten letters and digits, [1, 28, 28].

    The files are in `root/EMNIST/raw/`, named `emnist-SPLIT-train-images-idx3-ubyte` and so on.
    They hold the images transposed; this loader returns them upright. The labels 1..26 of the split
    `letters` become 0..25.

    Args:
        root: Folder that holds `EMNIST/raw/`.
        split: byclass (62 classes), bymerge (47), balanced (47), letters (26), digits or mnist.
        download: Fetch the files with torchvision if they are not there.
        normalize: "unit" (0 to 1), "symmetric" (-1 to 1), "imagenet", or a mean and std. None and
            "standard" use the dataset's published mean and std.
        merge_test: Whether to append the test set to the training set, which leaves no test set.

    Raises:
        ValueError: An unknown split, or a damaged file.

    Source: Cohen, Afshar, Tapson, van Schaik. 2017. https://arxiv.org/abs/1702.05373
    """
    if split not in _EMNIST_CLASS_COUNTS:
        raise ValueError(
            f"dataset emnist: no split {split!r}; one of {', '.join(_EMNIST_CLASS_COUNTS)}"
        )
    parts = _load_idx_arrays(
        "emnist",
        "EMNIST",
        root,
        download,
        prefixes=(f"emnist-{split}-train", f"emnist-{split}-test"),
        first_label=int(split == "letters"),
        transposed=True,
        options={"split": split},
    )
    return _build_dataset("emnist", parts, _EMNIST_CLASS_COUNTS[split], normalize, merge_test)


def _build_dataset(
    dataset_name: str,
    splits: _TrainTestArrays,
    num_classes: int,
    normalize: Normalize,
    merge_test: bool,
) -> Dataset:
    """Build a normalized dataset from the (uint8 images, labels) of the training and test sets.

    By default, the images are normalized with the published mean and std of the dataset
    `dataset_name`. `merge_test` appends the test set to the training set.
    """
    standard = _PUBLISHED_MEAN_STD[dataset_name]
    pixels = resolve_mean_std(normalize, len(standard.mean)) or standard
    train, test = (
        (standardize_uint8_images(x, pixels.mean, pixels.std), torch.from_numpy(y))
        for x, y in splits
    )
    data = Dataset(
        dataset_name, *train, *test, num_classes, scaling=pixels, learnt=(), set_aside=()
    )
    return merge_test_into_train(data) if merge_test else data


def _load_idx_arrays(
    dataset_name: str,
    torchvision_class: str,
    root: str | Path,
    download: bool,
    prefixes: Sequence[str] = ("train", "t10k"),
    first_label: int = 0,
    transposed: bool = False,
    options: dict[str, str] | None = None,
) -> _TrainTestArrays:
    """Return (images, labels) of the training set and the test set from MNIST-style IDX files.

    Args:
        dataset_name: The dataset's name, for messages.
        torchvision_class: Name of torchvision's class, and of its folder in `root`.
        root: torchvision's data folder.
        download: Whether to download missing files.
        prefixes: File name prefixes of the training set and the test set.
        first_label: The stored label that becomes class 0.
        transposed: Whether the files hold the images transposed.
        options: Further arguments of torchvision's class.
    """
    root = Path(root).expanduser()
    folder = root / torchvision_class / "raw"
    names = [f"{p}-{kind}-ubyte" for p in prefixes for kind in ("images-idx3", "labels-idx1")]
    with lock_downloads(root, download):
        if download and any(_find_idx_file(folder, file) is None for file in names):
            _download_with_torchvision(torchvision_class, root, dataset_name, **(options or {}))
        arrays = []
        for file in names:
            path = _find_idx_file(folder, file)
            if path is None:
                raise FileNotFoundError(
                    f"dataset {dataset_name}: no {file} (or .gz) in {folder}; put the four idx"
                    " files there (gz or not), or set dataset.download=true"
                )
            arrays.append(_read_idx(path))
    parts: _TrainTestArrays = []
    for images, labels in zip(arrays[::2], arrays[1::2], strict=True):
        if images.ndim != 3 or labels.ndim != 1:
            raise ValueError(
                f"dataset {dataset_name}: {folder} should hold images [n, H, W] and labels [n], got"
                f" {list(images.shape)} and {list(labels.shape)}"
            )
        upright = images.swapaxes(1, 2) if transposed else images
        parts.append((upright[:, None], labels.astype(np.int64) - first_label))
    return parts


def _find_idx_file(folder: Path, file: str) -> Path | None:
    """Return the path of an IDX file, plain or gzipped; None if it is missing."""
    candidates = (folder / file, folder / f"{file}.gz")
    return next((path for path in candidates if path.is_file()), None)


def _read_idx(path: Path) -> NDArray[np.uint8]:
    """Read one file of unsigned bytes in MNIST's idx format, gzipped or not.

    The format: two zero bytes, a type byte (8 = unsigned byte), the number of dimensions, then each
    dimension as a big-endian 32-bit integer, then the values, last dimension fastest.
    Source: LeCun, Cortes, Burges. The MNIST database. http://yann.lecun.com/exdb/mnist/

    Raises:
        ValueError: Another type than unsigned bytes, or a length that disagrees with the header.
    """
    data = read_decompressed_bytes(path)
    if len(data) < 4 or data[:3] != b"\x00\x00\x08":
        raise ValueError(f"{path}: not an idx file of unsigned bytes (begins {data[:4].hex()})")
    offset = 4 + 4 * data[3]
    shape = tuple(int(size) for size in np.frombuffer(data[4:offset], dtype=">u4"))
    values = np.frombuffer(data[offset:], dtype=np.uint8)
    if len(shape) != data[3] or len(values) != math.prod(shape):
        raise ValueError(
            f"{path}: the header promises {list(shape)} values but {len(values)} follow; "
            "is the file cut off?"
        )
    with wrap_parse_errors(path, "an idx file of images or labels"):
        return values.reshape(shape)


def cifar10(
    root: str | Path, download: bool = False, normalize: Normalize = None, merge_test: bool = False
) -> Dataset:
    """Load CIFAR-10: 50,000 + 10,000 photographs, [3, 32, 32], 10 classes.

    Args:
        root: Folder that holds `cifar-10-batches-py/`, the unpacked cifar-10-python.tar.gz.
        download: Fetch it with torchvision if it is not there.
        normalize: "unit" (0 to 1), "symmetric" (-1 to 1), "imagenet", or a mean and std. None and
            "standard" use the dataset's published mean and std.
        merge_test: Whether to append the test set to the training set, which leaves no test set.

    Returns:
        A `Dataset` with float32 inputs.

    Raises:
        FileNotFoundError: The files are missing, or fail torchvision's checksums.

    Source: Krizhevsky. 2009. https://www.cs.toronto.edu/~kriz/cifar.html
    """
    parts = _load_cifar("cifar10", "CIFAR10", "cifar-10-batches-py", root, download)
    return _build_dataset("cifar10", parts, 10, normalize, merge_test)


def cifar100(
    root: str | Path, download: bool = False, normalize: Normalize = None, merge_test: bool = False
) -> Dataset:
    """Load CIFAR-100: 50,000 + 10,000 photographs, [3, 32, 32], with the 100 fine labels.

    `root` holds `cifar-100-python/`, the unpacked cifar-100-python.tar.gz.

    Args:
        root: Folder that contains `cifar-100-python/`.
        download: Whether to download the files with torchvision if they are missing.
        normalize: "unit" (0 to 1), "symmetric" (-1 to 1), "imagenet", or a mean and std. None and
            "standard" use the dataset's published mean and std.
        merge_test: Whether to append the test set to the training set, which leaves no test set.
    """
    parts = _load_cifar("cifar100", "CIFAR100", "cifar-100-python", root, download)
    return _build_dataset("cifar100", parts, 100, normalize, merge_test)


def svhn(
    root: str | Path, download: bool = False, normalize: Normalize = None, merge_test: bool = False
) -> Dataset:
    """Load cropped SVHN: 73,257 + 26,032 house number digits, [3, 32, 32], 10 classes.

    Args:
        root: Folder that holds `train_32x32.mat` and `test_32x32.mat`.
        download: Fetch them with torchvision if they are not there.
        normalize: "unit" (0 to 1), "symmetric" (-1 to 1), "imagenet", or a mean and std. None and
            "standard" use the dataset's published mean and std.
        merge_test: Whether to append the test set to the training set, which leaves no test set.

    Returns:
        A `Dataset` with float32 inputs. The digit 0 (10 in the files) has label 0.

    Raises:
        FileNotFoundError: The files are missing, or fail torchvision's checksums.

    Source: Netzer et al. 2011. http://ufldl.stanford.edu/housenumbers/
    """
    content = "train_32x32.mat and test_32x32.mat"
    sets = (
        _open_torchvision_dataset("svhn", "SVHN", root, content, download, split=s)
        for s in ("train", "test")
    )
    return _build_dataset(
        "svhn", [(each.data, each.labels) for each in sets], 10, normalize, merge_test
    )


def _load_cifar(
    dataset_name: str, torchvision_class: str, folder: str, root: str | Path, download: bool
) -> _TrainTestArrays:
    """Return (images [n, 3, 32, 32], labels) of CIFAR's training set and test set.

    `torchvision_class` is the torchvision class, "CIFAR10" or "CIFAR100". The dataset's
    `dataset_name` and the `folder` that is expected in `root` appear only in messages.
    """
    content = f"the folder {folder}"
    sets = (
        _open_torchvision_dataset(dataset_name, torchvision_class, root, content, download, train=t)
        for t in (True, False)
    )
    return [(each.data.transpose(0, 3, 1, 2), np.asarray(each.targets, np.int64)) for each in sets]


def _open_torchvision_dataset(
    dataset_name: str,
    class_name: str,
    root: str | Path,
    expected_files: str,
    download: bool,
    **split_options: str | bool,
) -> Any:
    """Instantiate `torchvision.datasets.<class_name>` for the split that `split_options` selects.

    `expected_files` describes the files that `root` should hold, for the error message.
    """
    from torchvision import datasets

    root = Path(root).expanduser()
    with lock_downloads(root, download), warnings.catch_warnings():
        # The published CIFAR pickles were written by Python 2, and numpy 2.4.0 to 2.4.4 warn about
        # what those store in a dtype. https://github.com/numpy/numpy/pull/31177
        warnings.filterwarnings("ignore", message=r"dtype\(\): align should be passed")
        if download:
            return _download_with_torchvision(class_name, root, dataset_name, **split_options)
        try:
            return getattr(datasets, class_name)(str(root), **split_options)
        except RuntimeError as error:
            raise FileNotFoundError(
                f"dataset {dataset_name}: {root} should hold {expected_files}, complete and as"
                " published (torchvision checks them); or set dataset.download=true"
            ) from error


def lock_downloads(root: Path, may_download: bool) -> AbstractContextManager[object]:
    """Keep other processes from downloading into a folder while this one checks and reads it."""
    from filelock import FileLock

    if not may_download or (root.exists() and not os.access(root, os.W_OK)):
        return nullcontext()
    return FileLock(root / ".download.lock")


def _download_with_torchvision(
    class_name: str, root: Path, name: str, **options: str | bool
) -> Any:
    """Let `torchvision.datasets.<class_name>` fetch, check and unpack its files into `root`.

    Raises:
        OSError: The download failed, the checksum was wrong, or `root` cannot be written.
    """
    from torchvision import datasets

    try:
        return getattr(datasets, class_name)(str(root), download=True, **options)
    except (OSError, RuntimeError) as error:
        # torchvision spreads one failure over several lines, one per mirror.
        reason = " ".join(str(error).split())
        raise OSError(f"dataset {name}: download into {root} failed: {reason}") from error
