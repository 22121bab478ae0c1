"""FEMNIST and Shakespeare from Flower Labs, with writers and roles as natural clients.

Each repository has one split. flwrlabs/femnist has the columns image, writer_id, hsf_id (not used)
and character. flwrlabs/shakespeare has character_id (a role in a play), x (80 characters) and y
(the next one); each window of a role starts one character after the last.

    Caldas et al. LEAF: A Benchmark for Federated Settings. 2018. https://arxiv.org/abs/1812.01097
"""

import string
from collections.abc import Sequence
from io import BytesIO
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from fedlocal.data.dataset import Dataset
from fedlocal.data.loaders.hub.folders import (
    load_folder_splits,
    require_datasets_package,
    to_huggingface_dataset,
)
from fedlocal.data.loaders.hub.repos import load_hub_splits
from fedlocal.data.loaders.leaf import SHAKESPEARE_ALPHABET
from fedlocal.data.loaders.names import factorize_names
from fedlocal.data.loaders.vision.scaling import (
    UNIT_SCALING,
    Normalize,
    normalize_images,
    resolve_mean_std,
)
from fedlocal.data.metadata import Vocabulary
from fedlocal.data.pixels import has_high_bit_depth
from fedlocal.data.stratified_split import check_test_fraction, split_within_clients
from fedlocal.data.windows.lazy_windows import (
    create_lazy_next_token_examples,
    select_rows_keeping_lazy,
)
from fedlocal.data.windows.window_source import TokenSpan, TokenStream, WindowSource
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.files.reading import require_regular_file, wrap_parse_errors

_CLASS_NAMES = tuple(string.digits + string.ascii_uppercase + string.ascii_lowercase)
_IMAGE_SIZE = 28
# Number of encoded images that are Python objects at a time.
_IMAGES_PER_BLOCK = 4096

_WINDOW_LENGTH = 80
# Number of windows that a pass handles at a time.
_WINDOWS_PER_BLOCK = 1 << 14
# Share of the windows that need not continue the one before, as where a passage is left out.
_MAX_BREAK_FRACTION = 0.1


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
    split = _load_flwrlabs_table(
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


def shakespeare(
    path: str | Path | None = None,
    download: bool = False,
    revision: str | None = None,
    test_fraction: float = 0.2,
) -> Dataset:
    """Load flwrlabs/shakespeare: 4.2 million windows of text, each with the next character.

    Each speaking role of a play is a client, and the end of its text is held out for testing. The
    first 80 held-out windows are dropped, so that no character of a test window or its target is
    part of a training example. A role that is too short to leave a test window is used for training
    only.

    Args:
        path: A local copy: shakespeare.csv or its folder, Parquet files, or the output of
            `save_to_disk`. None reads the cache of the package `datasets`.
        download: Whether the data may be downloaded from the Hugging Face Hub into that cache.
        revision: A branch, tag or commit of the repository; None for the latest version.
        test_fraction: Fraction of each role's windows to hold out, rounded up; 0 for none.

    Returns:
        int64 inputs [n, 80], which take one byte per character until a batch is read. Tokens and
        classes are numbered as by `leaf`. Client ids follow the sorted names of the roles.

    Raises:
        OSError: There is no copy, and the data may not or cannot be downloaded.
        ValueError: A copy with other columns or shuffled rows, or a setting out of range.
    """
    check_test_fraction(test_fraction)
    split = _load_flwrlabs_table(
        "shakespeare", ("character_id", "x", "y"), path, revision, download
    )
    names, role_ids = split.read_client_ids("character_id")
    with wrap_parse_errors(Path(split.source), "LEAF's Shakespeare", "give an unchanged copy"):
        # A source of windows ends with one more token, which no input contains.
        text = _read_ascii_column(split, "x", _WINDOW_LENGTH, num_trailing_zeros=1)
        targets = _read_ascii_column(split, "y", 1)
    order = np.argsort(role_ids, kind="stable")
    _check_windows_are_consecutive(
        split.source, text[:-1].reshape(-1, _WINDOW_LENGTH), targets, role_ids, order
    )
    train, test = _split_train_test(role_ids, order, test_fraction)
    alphabet = _tokenize_in_place(text[:-1], targets)
    span = TokenSpan(split.source, TokenStream(text), 0, len(text))
    x = create_lazy_next_token_examples(WindowSource((span,), _WINDOW_LENGTH))[0]
    y = torch.from_numpy(targets).long()
    return Dataset(
        "shakespeare",
        select_rows_keeping_lazy(x, train),
        y[train],
        select_rows_keeping_lazy(x, test),
        y[test],
        len(alphabet),
        client_ids=role_ids[train],
        num_tokens=len(alphabet),
        test_client_ids=role_ids[test],
        client_names=names,
        learnt=() if alphabet == SHAKESPEARE_ALPHABET else ("the characters of the texts",),
        set_aside=("test",),
        vocabulary=Vocabulary(characters=alphabet),
    )


def _read_ascii_column(
    split: UnsplitTable, column: str, string_length: int, num_trailing_zeros: int = 0
) -> NDArray[np.uint8]:
    """Concatenate a table column of fixed-length strings into one flat array of ASCII codes.

    The array ends with `num_trailing_zeros` extra zeros.

    Raises:
        ValueError: A string is not ASCII, or does not have exactly `string_length` characters.
    """
    texts = split.table[column]
    joined = np.zeros(len(texts) * string_length + num_trailing_zeros, np.uint8)
    for first in range(0, len(texts), _WINDOWS_PER_BLOCK):
        block = texts.slice(first, _WINDOWS_PER_BLOCK).cast("large_string").combine_chunks()
        _, offsets, data = block.buffers()
        ends = np.frombuffer(offsets, np.int64)[block.offset :][: len(block) + 1]
        codes = np.frombuffer(data, np.uint8)[ends[0] : ends[-1]]
        wrong = np.flatnonzero(np.diff(ends) != string_length)
        if not len(wrong):
            wrong = np.flatnonzero(codes > 127) // string_length
        if len(wrong):
            row = first + int(wrong[0])
            raise ValueError(
                f"{column} in row {row} is {texts[row].as_py()!r}, not ASCII of length"
                f" {string_length}"
            )
        joined[first * string_length :][: len(codes)] = codes
    return joined


def _check_windows_are_consecutive(
    source: str, x: NDArray[np.uint8], y: NDArray[np.uint8], role_ids: IntArray, order: IntArray
) -> None:
    """Raise ValueError if a role's windows `x` [n, 80] and targets `y` [n] are not in text order.

    Holding out the end of a role's text requires each window to start one character after the
    previous one. Up to 10% of the windows may break this rule. `order` is the stable argsort of
    `role_ids`.
    """
    is_same_role = role_ids[order[:-1]] == role_ids[order[1:]]
    before = order[:-1][is_same_role]
    after = order[1:][is_same_role]
    breaks = 0
    for first in range(0, len(before), _WINDOWS_PER_BLOCK):
        previous_rows = before[first : first + _WINDOWS_PER_BLOCK]
        next_rows = after[first : first + _WINDOWS_PER_BLOCK]
        expected = np.column_stack([x[previous_rows, 1:], y[previous_rows]])
        breaks += int((expected != x[next_rows]).any(1).sum())
    if breaks > _MAX_BREAK_FRACTION * len(before):
        raise ValueError(
            f"{source}: {breaks} of {len(x)} windows do not continue the previous window of their"
            " role, so the end of a role cannot be held out; give a copy that is neither shuffled"
            " nor subsampled, and use dataset.limit for fewer examples"
        )


def _split_train_test(
    role_ids: IntArray, order: IntArray, test_fraction: float
) -> tuple[IntArray, IntArray]:
    """Return training and test window indices, holding out the end of each role's text.

    Held-out windows that overlap a training window are dropped. `order` is the stable argsort of
    `role_ids`.
    """
    sizes = np.bincount(role_ids)
    cuts = np.maximum(sizes - np.ceil(test_fraction * sizes).astype(np.int64), 1)
    cuts = np.repeat(np.where(cuts + _WINDOW_LENGTH < sizes, cuts, sizes), sizes)
    positions = np.arange(len(order)) - np.repeat(np.cumsum(sizes) - sizes, sizes)
    # The window i and its target are the characters i..i + 80.
    return order[positions < cuts], order[positions >= cuts + _WINDOW_LENGTH]


def _tokenize_in_place(*texts: NDArray[np.uint8]) -> str:
    """Replace ASCII codes by token ids in place, and return the alphabet.

    A token id is an index into the alphabet. The alphabet is that of the LEAF benchmark if it
    covers the texts, and otherwise consists of the characters that occur.
    """
    step = _WINDOWS_PER_BLOCK * _WINDOW_LENGTH
    blocks = [text[first : first + step] for text in texts for first in range(0, len(text), step)]
    counts = np.sum([np.bincount(block, minlength=128) for block in blocks], axis=0)
    characters = "".join(map(chr, np.flatnonzero(counts)))
    alphabet = SHAKESPEARE_ALPHABET if {*characters} <= {*SHAKESPEARE_ALPHABET} else characters
    tokens = np.zeros(128, np.uint8)
    tokens[[*map(ord, alphabet)]] = np.arange(len(alphabet))
    for block in blocks:
        block[:] = tokens.take(block)
    return alphabet


class UnsplitTable(NamedTuple):
    """All examples of a Flower Labs dataset, which is published without a train/test split.

    Attributes:
        source: The repository or local path, for messages.
        table: A `pyarrow.Table` without missing values.
    """

    source: str
    table: Any

    def read_client_ids(self, column: str) -> tuple[list[str], NDArray[np.int64]]:
        """Return the sorted client names in a column, and each row's index into them, [n]."""
        # An array of all rows' names would take more memory than the examples.
        encoded = self.table[column].dictionary_encode().combine_chunks()
        distinct = np.array(encoded.dictionary.to_pylist())
        names, name_indices = factorize_names(
            distinct, f"{self.source}: {column}", are_published=True
        )
        return names, name_indices[encoded.indices.to_numpy()]


def _load_flwrlabs_table(
    dataset_name: str,
    columns: Sequence[str],
    path: str | Path | None,
    revision: str | None,
    download: bool,
) -> UnsplitTable:
    """Load the `columns` of flwrlabs/NAME from the Hub or its cache, or from a copy at `path`.

    Raises:
        OSError: The data are neither on disk nor downloadable.
        ValueError: There are several splits, columns or values are missing, or both `path` and
            `revision` are given.
    """
    require_datasets_package(dataset_name)

    def read(folder: Path) -> dict[str, Any]:
        return {"train": to_huggingface_dataset(_read_local_table(dataset_name, folder, columns))}

    if path is None:
        source = f"flwrlabs/{dataset_name}"
        table = _get_only_split(source, load_hub_splits(source, None, revision, download, read))
    elif revision is None:
        source = str(path)
        table = _read_local_table(dataset_name, Path(path).expanduser(), columns)
    else:
        raise ValueError("dataset.revision selects a version on the Hub; leave out dataset.path")
    if missing := [column for column in columns if column not in table.column_names]:
        raise ValueError(
            f"{source}: there is no column {missing[0]}; a copy of flwrlabs/{dataset_name} has"
            f" {', '.join(columns)}, and dataset=huggingface reads other columns"
        )
    if not len(table):
        raise ValueError(f"{source}: there are no examples")
    for column in columns:
        if count := table[column].null_count:
            raise ValueError(f"{source}: {column} has {count} missing values; copy the data again")
    return UnsplitTable(source, table.select([*columns]))


def _read_local_table(name: str, path: Path, columns: Sequence[str]) -> Any:
    """Read a local copy of flwrlabs/NAME, a dataset folder or a CSV file, as a `pyarrow.Table`.

    In a CSV file, the `columns` are read as strings. No column is dropped.
    """
    from pyarrow import csv

    file = path if path.is_file() else path / f"{name}.csv"
    if not file.is_file():
        return _get_only_split(str(path), load_folder_splits(name, path, is_flwrlabs=True))
    with wrap_parse_errors(file, "CSV", f"give a folder with a copy of flwrlabs/{name}"):
        return csv.read_csv(
            require_regular_file(file),
            parse_options=csv.ParseOptions(newlines_in_values=True),
            convert_options=csv.ConvertOptions(column_types=dict.fromkeys(columns, "string")),
        )


def _get_only_split(dataset_name: str, splits: dict[str, Any]) -> Any:
    """Return the only split as a `pyarrow.Table`; raise ValueError unless there is exactly one."""
    if len(splits) != 1:
        raise ValueError(
            f"{dataset_name}: the splits are {', '.join(splits)}, but the published dataset has"
            " only train; give an unchanged copy"
        )
    return next(iter(splits.values())).with_format("arrow")[:]
