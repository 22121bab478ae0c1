"""Load a node's local training data from a table, an .npz file or a folder of images."""

import logging
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any
from unicodedata import normalize

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedlocal.data.arrays import as_numbers, as_targets, channels_first
from fedlocal.data.dataset import Dataset
from fedlocal.data.loaders.download import check_unpacked
from fedlocal.data.loaders.names import unified_names
from fedlocal.data.loaders.nodes.local_tables import prepared, read_numbers, shared_columns
from fedlocal.data.loaders.numpy_files import read_archive
from fedlocal.data.loaders.vision.image_cache import read_images, stretch
from fedlocal.data.loaders.vision.image_stream import ImageFiles
from fedlocal.data.loaders.vision.imagefolder import (
    check_case,
    class_names,
    find_splits,
    images_of,
    shared_inside,
    train_and_test,
)
from fedlocal.data.loaders.vision.scaling import ScaledImages
from fedlocal.data.memory_check import check_data_fit
from fedlocal.data.pixels import IMAGENET, standardise
from fedlocal.data.tables.preparation import Preparation
from fedlocal.data.tables.public import Public
from fedlocal.data.tables.sheets import SUFFIXES
from fedlocal.data.tables.target import Target
from fedlocal.data.target_check import single
from fedlocal.utils.reading import read_text, regular_file

log = logging.getLogger(__name__)

# How a missing value is spelled, in lower case.
_MISSING = {"", "?", "n/a", "na", "nan", "none", "null"}
_CLASSES = "classes.txt"


def load_local(
    path: str | Path,
    classes: str | Path | Sequence[str] | None = None,
    num_classes: int | None = None,
    columns: str | Path | None = None,
) -> tuple[Tensor, Tensor]:
    """Return the inputs and targets of one machine's local data; see `read_local`."""
    data = read_local(path, classes, num_classes, columns)
    return data.x_train, data.y_train


def read_local(
    path: str | Path,
    classes: str | Path | Sequence[str] | None = None,
    num_classes: int | None = None,
    columns: str | Path | Preparation | Public | None = None,
    regression: bool = False,
    stream: bool = False,
    workers: int = 0,
    size: int | None = None,
    may_split: bool = False,
) -> Dataset:
    """Read a machine's local data, so that inputs and classes are the same on every machine.

    Args:
        path: One of
            a table, as `fedlocal.data.csv` reads one;
            `FILE.npz` with the arrays x [n, ...] and y [n]; bytes are pixels, divided by 255;
            a folder with one subfolder of images per class.
        classes: The names of all classes in the order of their indices, or a text file with a
            name per line. None takes `classes.txt` in the folder (of the file), or where there is
            none the sorted names found here, which agree only between machines that hold all
            classes. Targets that are whole numbers are indices already, unless the names are
            whole numbers too.
        num_classes: Number of classes over all machines, if known. Without a list in `classes` this
            machine must hold all of them, as indices would differ from those of other machines
            otherwise.
        columns: File with the preprocessing of the tables of all machines, which has the classes,
            too; or public knowledge about them. None takes `columns.json` next to the table.
            Without such a file a table needs numbers in all cells, which stay as they are, and the
            target is the column `y`, or `label`, or else the last one.
        regression: Whether whole numbers in a table are regression targets rather than classes.
        stream: Whether the images of a folder are decoded whenever a batch needs them.
        workers: Number of processes that decode them.
        size: Height and width to which the images of a folder are resized; None keeps their size.
        may_split: Whether a folder may have `train/` and `test/`, which gives a test set.

    Returns:
        The examples: float32 inputs [n, ...] (images [n, 3, H, W], standardized like
        the dataset imagefolder); class indices int64 [n], or for targets written with a decimal
        point regression targets float32 [n, 1]. `preparation` has the names of columns and classes.

    Raises:
        FileNotFoundError: Nothing at `path`, or no file at `classes` or `columns`.
        ValueError: A file that cannot be read, a target that `classes` does not have, NaN, ...
    """
    path = Path(path).expanduser()
    if not path.exists():
        raise FileNotFoundError(f"no local data at {path}; a table, a .npz or a folder is needed")
    is_table = not path.is_dir() and path.name.lower().endswith(SUFFIXES)
    if is_table and (shared := shared_columns(path, columns)) is not None:
        return prepared(path, shared)
    names = _class_names(path, classes)
    made = Preparation(Target("class"), (), {}, path.name)
    if path.is_dir():
        # A lone folder named train or test is a class.
        splits = find_splits(path) if may_split and all(train_and_test(path)) else None
        listings = [_list_images(folder, names) for folder in splits or [path]]
        labels = np.concatenate([labels for _, labels in listings])
        targets, count, found = _number_folders(path, labels, names, num_classes)
        x, *x_test = (_open_images(*listing, size, stream, workers) for listing in listings)
        return ScaledImages(
            *(str(path), x, targets[: len(x)]),
            *((x_test[0], targets[len(x) :]) if splits else (None, None)),
            num_classes=count,
            preparation=replace(made, target=Target("class", found)),
            learnt=(),
            set_aside=(),
            scaling=IMAGENET,
        )
    if path.suffix.lower() == ".npz":
        x, y = _read_npz(path)
    elif is_table:
        x, y, made = read_numbers(path)
        y = y.astype(np.float64) if regression and y.dtype.kind == "i" else y
    else:
        check_unpacked(regular_file(path))
        raise ValueError(
            f"{path}: local data is a table ({', '.join(SUFFIXES)}), a .npz or a folder of images"
            + f"; name a function as {path.name}:NAME" * (path.suffix == ".py")
        )
    targets, count, found = _targets(path, y, names, num_classes)
    preparation = replace(made, target=Target(made.target.name, found))
    # Its checks are those of any dataset: finite numbers, lengths, indices below num_classes.
    return Dataset(
        str(path), x, targets, None, None, count, preparation=preparation, learnt=(), set_aside=()
    )


def _class_names(path: Path, classes: str | Path | Sequence[str] | None) -> list[str] | None:
    if classes is None:
        beside = (path if path.is_dir() else path.parent) / _CLASSES
        if not beside.is_file():
            return None
        classes = beside
    if isinstance(classes, str | Path):
        file = Path(classes).expanduser()
        if not file.is_file():
            raise FileNotFoundError(f"no file {file}; it should name the classes, one per line")
        classes = [line.strip() for line in read_text(file).splitlines() if line.strip()]
    names = [normalize("NFC", name) for name in classes]
    if len(names) < 2 or len(set(names)) < len(names):
        raise ValueError(f"classes must be two or more different names, got {names}")
    return names


def _targets(
    path: Path, y: NDArray[Any], names: list[str] | None, num_classes: int | None
) -> tuple[Tensor, int | None, tuple[str, ...] | None]:
    """Return class indices, class count and names (or ()); for regression targets, None, None."""
    if y.dtype.kind == "f":
        return _numbers(path, y, names), None, None
    found = [normalize("NFC", str(name)) for name in np.unique(y)]
    # Whether 3 is an index or a name must not depend on what else this machine holds.
    if y.dtype.kind in "iub" and not (names and all(name.isdigit() for name in names)):
        indices = as_targets(y, f"{path}: y")
        count = len(names) if names else max(2, int(y.max(initial=0)) + 1)
        return indices, count, tuple(names or ())
    # Spellings stay apart only where the list or the number of classes says so.
    if len({*found}) != num_classes if names is None else not {*found} <= {*names}:
        one = unified_names([*(names or ()), *found], f"{path}: classes")
        stated = {one[name]: name for name in names or ()}
        found = [stated.get(one[name], one[name]) for name in found]
    if names is None:
        _check_found(path, y, sorted(set(found)), num_classes)
    names = sorted(set(found)) if names is None else names
    unknown = [name for name in found if name not in names]
    if unknown:
        raise ValueError(f"{path}: there is no class {unknown[0]!r}; the classes are {names}")
    index = np.array([names.index(name) for name in found], dtype=np.int64)
    indices = torch.from_numpy(index[np.unique(y, return_inverse=True)[1]])
    return indices, max(2, len(names)), tuple(names)


def _numbers(path: Path, y: NDArray[Any], names: list[str] | None) -> Tensor:
    if names is not None:
        raise ValueError(f"{path}: targets are fractions, but there are classes {names}")
    if (y == np.round(y)).all():
        log.warning(
            "%s: the targets are %s and are read for regression, though all are whole numbers;"
            " class indices have no decimal point",
            *(path, y.dtype),
        )
    return torch.from_numpy(y.astype(np.float32))[:, None].flatten(1)


def _check_found(path: Path, y: NDArray[Any], found: list[str], num_classes: int | None) -> None:
    missing = [name for name in found if name.strip().lower() in _MISSING]
    if missing:
        row = int((np.char.strip(y.astype(str)) == missing[0].strip()).argmax())
        given = f", but {missing[0]!r}" if missing[0] else ""
        raise ValueError(f"{path}: the example in row {row} has no target{given}; delete the row")
    check_case(found, str(path))
    if num_classes is not None and len(found) != num_classes:
        raise ValueError(
            f"{path}: has {len(found)} class names, but dataset.num_classes is {num_classes}; list"
            f" all of them in {_CLASSES} next to the data, the same on every machine"
        )


def _read_npz(path: Path) -> tuple[Tensor, NDArray[Any]]:
    x, y = read_archive(path, "x", "y").values()
    if x.dtype.kind not in "fiub" or y.dtype.kind not in "fiubU" or y.ndim == 0:
        raise ValueError(
            f"{path}: x must hold numbers and y numbers or names, got {x.dtype} and {y.dtype}"
        )
    return as_numbers(channels_first(x, f"{path}: x"), f"{path}: x").float(), single(y)


def _number_folders(
    folder: Path, labels: NDArray[np.str_], names: list[str] | None, num_classes: int | None
) -> tuple[Tensor, int | None, tuple[str, ...] | None]:
    """Return `_targets`, with the list next to the folder if its subfolders do not suffice."""
    try:
        return _targets(folder, labels, names, num_classes)
    except ValueError:
        if names or not (names := _class_names(folder.absolute().parent, None)):
            raise
    # A machine that holds all classes does not read this file, and sorts their names.
    if names != sorted(names):
        log.warning(
            "%s: the classes are numbered in sorted order; for the order of %s, move that file"
            " into the folder on every machine",
            *(folder, _CLASSES),
        )
    return _targets(folder, labels, sorted(names), num_classes)


def _list_images(folder: Path, names: list[str] | None) -> tuple[list[Path], NDArray[np.str_]]:
    found, listed = class_names(folder), images_of(folder)
    if not listed:
        raise FileNotFoundError(
            f"{folder}: no images; it should hold one subfolder of images per class, and has the"
            f" subfolders {found}"
        )
    if names is None and (inside := shared_inside(folder, listed)):
        log.warning(
            "%s: the folders %s are treated as the classes, but share the subfolders %s; if these"
            " subfolders are the classes, give the folder of this machine",
            *(folder, ", ".join(found), ", ".join(inside)),
        )
    return [file for file, _ in listed], np.array([name for _, name in listed])


def _open_images(
    files: list[Path], labels: NDArray[np.str_], size: int | None, stream: bool, workers: int
) -> Tensor:
    if stream:
        # The stream compares these numbers only with one another.
        numbers = np.unique(labels, return_inverse=True)[1]
        on_disk = ImageFiles([*map(str, files)], numbers, size, stretch, scaling=IMAGENET)
        return on_disk.stream("on_nodes", workers)
    images = read_images("on_nodes", files, size, stretch).numpy()
    check_data_fit("dataset on_nodes", len(files), 4 * images[0].size)
    return standardise(images, IMAGENET.mean, IMAGENET.std)
