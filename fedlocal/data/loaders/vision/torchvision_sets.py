"""Image datasets that torchvision downloads: MNIST and three variants, CIFAR and SVHN.

Files in MNIST's format are read here and not by torchvision, whose reader wants them unpacked: ours
also reads the published .gz files, in memory, so that the folder may be read-only.
"""

import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedlocal.data.dataset import Dataset
from fedlocal.data.loaders.download import download_with, read_idx
from fedlocal.data.pixels import standardise

_EMNIST_CLASSES = {
    "byclass": 62,
    "bymerge": 47,
    "balanced": 47,
    "letters": 26,
    "digits": 10,
    "mnist": 10,
}


def mnist(root: str | Path, download: bool = False) -> Dataset:
    """MNIST: 60,000 + 10,000 handwritten digits, [1, 28, 28], 10 classes.

    Args:
        root: Folder that holds `MNIST/raw/` with the four idx files, gzipped or not.
        download: Fetch them with torchvision if they are not there.

    Returns:
        A `Dataset` with standardized float32 inputs.

    Raises:
        FileNotFoundError: A file is missing and download is false.
        ValueError: A damaged file.

    Source: LeCun, Bottou, Bengio, Haffner. 1998. http://yann.lecun.com/exdb/mnist/
    """
    return _load("mnist", "MNIST", root, download, mean=0.1307, std=0.3081)


def fashion_mnist(root: str | Path, download: bool = False) -> Dataset:
    """Fashion-MNIST: 60,000 + 10,000 images of clothes; otherwise as `mnist`.

    The files are in `root/FashionMNIST/raw/`.
    Source: Xiao, Rasul, Vollgraf. 2017. https://arxiv.org/abs/1708.07747

    Args:
        root: Folder that contains `FashionMNIST/raw/`.
        download: Whether to download the files with torchvision if they are missing.
    """
    return _load("fashion_mnist", "FashionMNIST", root, download, mean=0.2860, std=0.3530)


def kmnist(root: str | Path, download: bool = False) -> Dataset:
    """Kuzushiji-MNIST: 60,000 + 10,000 cursive Japanese characters; otherwise as `mnist`.

    The files are in `root/KMNIST/raw/`.
    Source: Clanuwat et al. 2018. https://arxiv.org/abs/1812.01718

    Args:
        root: Folder that contains `KMNIST/raw/`.
        download: Whether to download the files with torchvision if they are missing.
    """
    return _load("kmnist", "KMNIST", root, download, mean=0.1918, std=0.3483)


def emnist(root: str | Path, split: str = "balanced", download: bool = False) -> Dataset:
    """EMNIST: handwritten letters and digits; otherwise as `mnist`.

    The files are in `root/EMNIST/raw/`, named `emnist-SPLIT-train-images-idx3-ubyte` and so on.
    They hold the images transposed; this loader returns them upright. The labels 1..26 of the split
    `letters` become 0..25.

    Args:
        root: Folder that holds `EMNIST/raw/`.
        split: byclass (62 classes), bymerge (47), balanced (47), letters (26), digits or mnist.
        download: Fetch the files with torchvision if they are not there.

    Raises:
        ValueError: An unknown split, or a damaged file.

    Source: Cohen, Afshar, Tapson, van Schaik. 2017. https://arxiv.org/abs/1702.05373
    """
    if split not in _EMNIST_CLASSES:
        raise ValueError(f"dataset emnist: no split {split!r}; one of {', '.join(_EMNIST_CLASSES)}")
    return _load(
        "emnist",
        "EMNIST",
        root,
        download,
        mean=0.1751,
        std=0.3332,
        prefixes=(f"emnist-{split}-train", f"emnist-{split}-test"),
        num_classes=_EMNIST_CLASSES[split],
        first_label=int(split == "letters"),
        transposed=True,
        options={"split": split},
    )


def _load(
    name: str,
    class_name: str,
    root: str | Path,
    download: bool,
    mean: float,
    std: float,
    prefixes: Sequence[str] = ("train", "t10k"),
    num_classes: int = 10,
    first_label: int = 0,
    transposed: bool = False,
    options: dict[str, str] | None = None,
) -> Dataset:
    root = Path(root).expanduser()
    folder = root / class_name / "raw"
    names = [f"{p}-{kind}-ubyte" for p in prefixes for kind in ("images-idx3", "labels-idx1")]
    if download and any(_find(folder, file) is None for file in names):
        download_with(class_name, root, name, **(options or {}))
    arrays = [read_idx(_required(folder, file, name)) for file in names]
    tensors = []
    for images, labels in zip(arrays[::2], arrays[1::2], strict=True):
        if images.ndim != 3 or labels.ndim != 1:
            raise ValueError(
                f"dataset {name}: {folder} should hold images [n, H, W] and labels [n], got "
                f"{list(images.shape)} and {list(labels.shape)}"
            )
        upright = images.swapaxes(1, 2) if transposed else images
        tensors.append(standardise(upright[:, None], [mean], [std]))
        tensors.append(torch.from_numpy(labels.astype(np.int64) - first_label))
    return Dataset(name, *tensors, num_classes=num_classes)


def _find(folder: Path, file: str) -> Path | None:
    candidates = (folder / file, folder / f"{file}.gz")
    return next((path for path in candidates if path.is_file()), None)


def _required(folder: Path, file: str, name: str) -> Path:
    path = _find(folder, file)
    if path is None:
        raise FileNotFoundError(
            f"dataset {name}: no {file} (or .gz) in {folder}; put the four idx files there "
            "(gz or not), or set dataset.download=true"
        )
    return path


def cifar10(root: str | Path, download: bool = False) -> Dataset:
    """CIFAR-10: 50,000 + 10,000 photographs, [3, 32, 32], 10 classes.

    Args:
        root: Folder that holds `cifar-10-batches-py/`, the unpacked cifar-10-python.tar.gz.
        download: Fetch it with torchvision if it is not there.

    Returns:
        A `Dataset` with standardized float32 inputs.

    Raises:
        FileNotFoundError: The files are missing, or fail torchvision's checksums.

    Source: Krizhevsky. 2009. https://www.cs.toronto.edu/~kriz/cifar.html
    """
    mean, std = (0.4914, 0.4822, 0.4465), (0.2470, 0.2435, 0.2616)
    return _cifar("cifar10", "CIFAR10", "cifar-10-batches-py", root, download, 10, mean, std)


def cifar100(root: str | Path, download: bool = False) -> Dataset:
    """CIFAR-100 with its 100 fine labels; otherwise as `cifar10`.

    `root` holds `cifar-100-python/`, the unpacked cifar-100-python.tar.gz.

    Args:
        root: Folder that contains `cifar-100-python/`.
        download: Whether to download the files with torchvision if they are missing.
    """
    mean, std = (0.5071, 0.4865, 0.4409), (0.2673, 0.2564, 0.2762)
    return _cifar("cifar100", "CIFAR100", "cifar-100-python", root, download, 100, mean, std)


def svhn(root: str | Path, download: bool = False) -> Dataset:
    """SVHN, cropped: 73,257 + 26,032 house number digits, [3, 32, 32], 10 classes.

    Args:
        root: Folder that holds `train_32x32.mat` and `test_32x32.mat`.
        download: Fetch them with torchvision if they are not there.

    Returns:
        A `Dataset` with standardized float32 inputs. The digit 0 (10 in the files) has label 0.

    Raises:
        FileNotFoundError: The files are missing, or fail torchvision's checksums.

    Source: Netzer et al. 2011. http://ufldl.stanford.edu/housenumbers/
    """
    mean, std = (0.4377, 0.4438, 0.4728), (0.1980, 0.2010, 0.1970)
    content = "train_32x32.mat and test_32x32.mat"
    parts: list[Tensor] = []
    for split in ("train", "test"):
        data = _open("svhn", "SVHN", root, content, download, split=split)
        parts += [standardise(data.data, mean, std), torch.from_numpy(data.labels)]
    return Dataset("svhn", *parts, num_classes=10)


def _cifar(
    name: str,
    class_name: str,
    folder: str,
    root: str | Path,
    download: bool,
    num_classes: int,
    mean: Sequence[float],
    std: Sequence[float],
) -> Dataset:
    parts: list[Tensor] = []
    for train in (True, False):
        data = _open(name, class_name, root, f"the folder {folder}", download, train=train)
        parts += [standardise(data.data.transpose(0, 3, 1, 2), mean, std)]
        parts += [torch.from_numpy(np.asarray(data.targets, dtype=np.int64))]
    return Dataset(name, *parts, num_classes=num_classes)


def _open(
    name: str, class_name: str, root: str | Path, content: str, download: bool, **part: str | bool
) -> Any:
    from torchvision import datasets

    root = Path(root).expanduser()
    with warnings.catch_warnings():
        # The published CIFAR pickles were written by Python 2, and numpy 2.4.0 to 2.4.4 warn about
        # what those store in a dtype. https://github.com/numpy/numpy/pull/31177
        warnings.filterwarnings("ignore", message=r"dtype\(\): align should be passed")
        if download:
            return download_with(class_name, root, name, **part)
        try:
            return getattr(datasets, class_name)(str(root), **part)
        except RuntimeError as error:
            raise FileNotFoundError(
                f"dataset {name}: {root} should hold {content}, complete and as published "
                "(torchvision checks them); or set dataset.download=true"
            ) from error
