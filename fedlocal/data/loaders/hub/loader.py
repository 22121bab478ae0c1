"""Load a Hugging Face dataset: a repository of the Hub, or a local folder."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedlocal.data.arrays import as_targets
from fedlocal.data.dataset import Dataset
from fedlocal.data.hf_columns import (
    ColumnSelection,
    choose_identifier_columns,
    infer_column_selection,
    maybe_move_channels_first,
    read_column_array,
    read_input_columns,
)
from fedlocal.data.loaders.class_lists import unify_class_indices, unify_column_types
from fedlocal.data.loaders.hub.folders import load_folder_splits, require_datasets_package
from fedlocal.data.loaders.hub.repos import find_revision_folder, load_hub_splits
from fedlocal.data.loaders.hub.splits import choose_splits, find_candidate_splits
from fedlocal.data.loaders.names import (
    check_labels_are_alike,
    factorize_names,
    map_to_canonical_spellings,
)
from fedlocal.data.loaders.text.vocabulary import (
    FITTED_STATISTICS,
    UNKNOWN_TOKEN,
    VOCABULARY_ADVICE,
    TokenizedTexts,
    build_public_word_vocabulary,
    needs_character_splitting,
    warn_of_unknown_words,
)
from fedlocal.data.loaders.vision.scaling import Normalize, normalize_images
from fedlocal.data.metadata import Vocabulary, is_vocabulary_file
from fedlocal.data.split_names import SPLIT_NAMES
from fedlocal.data.stratified_split import stratified_split
from fedlocal.data.target_check import count_classes
from fedlocal.utils.checks import did_you_mean
from fedlocal.utils.files.reading import wrap_parse_errors
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

_COLUMN_ADVICE = (
    "set dataset.target=NAME, and dataset.drop=[...] to the columns that are not inputs"
)


def huggingface(
    path: str | Path | None = None,
    target: str | None = None,
    client: str | None = None,
    drop: Sequence[str] = (),
    size: int | None = None,
    length: int = 50,
    min_count: int = 2,
    max_words: int = 20_000,
    test_fraction: float = 0.2,
    seed: int = 0,
    preparation: str | None = None,
    *,
    train_split: str | None = None,
    test_split: str | None = None,
    validation_split: str | None = None,
    normalize: Normalize = None,
    repo: str | None = None,
    subset: str | None = None,
    revision: str | None = None,
    download: bool = False,
    keep: Sequence[str] = (),
    channels_last: bool | None = None,
    encoding: str | None = None,
) -> Dataset:
    """Read a dataset from the Hub, or from a folder of Parquet, JSON, CSV or `save_to_disk`.

    A dataset with the splits train and test (or validation, if test is missing or has no labels) is
    used as it is. Otherwise a fraction of the examples becomes the test set. If several splits
    could serve one purpose, such as train_r1 and train_r2, an argument must select one. The target
    and the inputs are inferred from the column types; see `fedlocal.data.hf_columns`. The chosen
    columns and splits are logged. Shards and splits with different class lists are joined by name.

    Args:
        path: The folder; None with `repo`. Its files form splits as in `datasets.load_dataset`.
        target: Column to predict: classes, or numbers with a decimal point.
        client: Column that names the client of each example, for partition=natural.
        drop: Columns to exclude from the inputs.
        size: Height and width that images are stretched to; None keeps their size.
        length: Number of words per text; see `fedlocal.data.text_csv`, also for the next two.
        min_count: Minimum number of occurrences of a word in the vocabulary.
        max_words: Maximum number of words in the vocabulary.
        test_fraction: Fraction of each class to test on, where there are no splits.
        seed: Seed of that split.
        preparation: A public text, or a list of words, whose words are the vocabulary of texts,
            or a run's vocabulary.json; None builds the vocabulary from the texts.
        train_split: Name of the split to train on; None finds it by its name, as for the next two.
        test_split: Name of the split to test on.
        validation_split: Name of the split to validate on.
        normalize: Scaling of images: "unit" (0 to 1), "symmetric" (-1 to 1), "standard" (by the
            training images' mean and std), "imagenet", or `{"mean": [...], "std": [...]}`. None is
            "unit" for images.
        repo: ORG/NAME of a dataset on the Hugging Face Hub, in place of `path`.
        subset: Name of one of its configurations; None for the default one.
        revision: One of its branches, tags or commits; None for the latest version.
        download: Whether `repo` may be downloaded. False reads the Hugging Face cache.
        keep: Columns to keep as inputs although they look like row counters or identifiers.
        channels_last: Whether a column of arrays holds images [H, W, C], which become [C, H, W].
            None keeps the arrays, and warns if they have such a shape.
        encoding: Python's codec for CSV files that are neither UTF-8 nor UTF-16 with a mark.

    Raises:
        FileNotFoundError: No folder at `path`, or `repo` is not cached and `download` is False.
        ConnectionError: The Hub cannot be reached.
        ValueError: No such dataset, columns or splits whose purpose is ambiguous, or
            values that cannot be used.
    """
    read = partial(
        load_folder_splits, "huggingface", subset=subset, client=client, encoding=encoding
    )
    path, splits = _load_splits(path, repo, subset, revision, download, read)
    split_settings = zip(SPLIT_NAMES, (train_split, test_split, validation_split), strict=True)
    requested_splits = {use: str(name) for use, name in split_settings if name is not None}
    train_names = (train_split, *find_candidate_splits(splits, "train"), *splits)
    train_name = next(name for name in train_names if name in splits)
    keep = [keep] if isinstance(keep, str) else keep
    table = splits[train_name]
    for column in (*drop, client, *keep, target):
        if column is not None and column not in table.column_names:
            hint = did_you_mean(column, table.column_names)
            raise ValueError(f"{path}: there is no column {column}{hint}")
    table = table.remove_columns([column for column in (*drop, client) if column is not None])
    other_splits = [
        part for name, part in splits.items() if name != train_name and not name.startswith("./")
    ]
    id_columns = choose_identifier_columns(table, other_splits, target, keep, str(path))
    columns = infer_column_selection(table, str(path), target, _COLUMN_ADVICE, id_columns)
    if unused := [key for key in keep if key not in columns.inputs]:
        log.warning("%s: dataset.keep has no effect on %s", path, ", ".join(unused))
    selected_splits = _select_splits(path, splits, columns, requested_splits)
    all_examples = _concat_splits(
        path, selected_splits, {*columns.inputs, columns.target, client} - {None}
    )
    y, classes = _read_targets(all_examples, columns.target, str(path))
    num_classes = len(classes) or None
    words = list[str]()
    client_names = None
    client_ids = None
    if client is not None:
        client_names, client_ids = _read_client_ids(all_examples, client, str(path))
    if len(selected_splits) > 1:
        ends = np.cumsum([0, *map(len, selected_splits)]).tolist()
        rows = [np.arange(*pair) for pair in pairwise(ends)]
    else:
        # Each client has its own test examples.
        strata = y.numpy() if num_classes else np.zeros(len(y), np.int64)
        strata = strata if client_ids is None else client_ids
        rows = [*stratified_split(strata, test_fraction, seed)]
    indices = [*map(torch.from_numpy, rows)]
    if columns.kind == "text":
        contents = read_column_array(all_examples, columns.inputs[0], str(path))
        public_words = None
        if preparation is not None:
            public_words = build_public_word_vocabulary(preparation, "huggingface", max_words)
        texts = TokenizedTexts(contents, split=needs_character_splitting(contents, public_words))
        words = public_words or texts.build_vocabulary(rows[0], min_count, max_words, path)
        x = texts.encode(np.arange(len(all_examples)), words, length)
        warn_of_unknown_words(
            path, x[indices[0]], x[indices[1]], VOCABULARY_ADVICE if public_words else ""
        )
        texts.warn_of_truncation(path, length)
        num_tokens = UNKNOWN_TOKEN + 1 + len(words)
    else:
        x = read_input_columns(all_examples, columns, str(path), size)
        num_tokens = None if x.is_floating_point() else int(x.max()) + 1
    if columns.kind == "numbers" and x.dim() == 4:
        x = maybe_move_channels_first(x, channels_last, f"{path}: {columns.inputs[0]}")
    elif channels_last:
        log.warning("%s: dataset.channels_last has no effect without arrays [H, W, C]", path)
    train, test, *validation_rows = indices
    is_fitted = preparation is None or is_vocabulary_file(preparation)
    data = Dataset(
        "huggingface",
        x[train],
        y[train],
        x[test],
        y[test],
        num_classes,
        client_ids=None if client_ids is None else client_ids[rows[0]],
        num_tokens=num_tokens,
        x_val=x[validation_rows[0]] if validation_rows else None,
        y_val=y[validation_rows[0]] if validation_rows else None,
        test_client_ids=None if client_ids is None else client_ids[rows[1]],
        client_names=client_names,
        learnt=FITTED_STATISTICS if columns.kind == "text" and is_fitted else (),
        set_aside=() if len(selected_splits) > 1 else ("test",),
        vocabulary=Vocabulary(words=words or (), classes=classes or ()),
    )
    return normalize_images(data, normalize)


def _load_splits(
    path: str | Path | None,
    repo: str | None,
    subset: str | None,
    revision: str | None,
    download: bool,
    read: Callable[[Path], dict[str, Any]],
) -> tuple[Path, dict[str, Any]]:
    """Return the folder or the repository's name, and its splits; `read` reads a folder."""
    require_datasets_package("huggingface")
    if path is None and repo is not None:
        splits = load_hub_splits(repo, subset, revision, download, read, match_classes_by_name=True)
        return Path(repo), splits
    if path is None or repo is not None:
        raise ValueError(
            "dataset=huggingface needs either dataset.path=FOLDER or dataset.repo=ORG/NAME"
            + ", not both" * (repo is not None)
        )
    if (subset, revision) != (None, None):
        raise ValueError(
            "dataset.subset and dataset.revision select a part of dataset.repo; with dataset.path,"
            " give the folder of the subset"
        )
    folder = Path(path).expanduser()
    is_in_cache = folder.name.startswith("datasets--")
    return folder, read((find_revision_folder(folder) if is_in_cache else None) or folder)


def _select_splits(
    path: Path, splits: Mapping[str, Any], columns: ColumnSelection, requested: Mapping[str, str]
) -> list[Any]:
    """Return the training split, then any test and validation splits, and log the choice.

    Splits without target values are passed over. `requested` is as in `choose_splits`.
    """
    labeled = [name for name, part in splits.items() if _has_targets(part, columns.target)]
    names = choose_splits(path, splits, labeled, requested)
    uses = [
        f"{name} to {use}" for name, use in zip(names, ("train", "test", "validate"), strict=False)
    ]
    if len(names) == 1:
        uses.append("a part of that split to test")
    unused = [
        name + " (no targets)" * (name not in labeled) for name in splits if name not in names
    ]
    unused_note = f"; splits not used: {', '.join(unused)} (see dataset.test_split)" * bool(unused)
    log.warning("%s: %s; splits: %s%s", path, columns, ", ".join(uses), unused_note)
    return [splits[name] for name in names]


def _has_targets(split: Any, target: str) -> bool:
    """Return whether a split has the column `target`, with any value other than None and -1.

    Benchmarks hide the labels of their test sets behind these two values.
    """
    if target not in split.column_names or len(split) == 0:
        return False
    return any(value not in (None, -1) for value in split.with_format(None)[target])


def _concat_splits(path: Path, splits: Sequence[Any], columns: set[Any]) -> Any:
    """Stack the `columns` of several splits, after unifying their types and class indices."""
    from datasets import concatenate_datasets

    with wrap_parse_errors(path, "splits with the same columns"):
        selected = [part.select_columns([*columns]) for part in splits]
        source = f"{path}: the splits"
        unified = unify_column_types(unify_class_indices(selected, source), source)
        return concatenate_datasets(unified)


def _read_targets(dataset: Any, target_column: str, dataset_name: str) -> tuple[Tensor, list[str]]:
    """Read the target column, and return the targets and the class names ([] for regression)."""
    values = read_column_array(dataset, target_column, dataset_name)
    location = f"{dataset_name}: {target_column}"
    if values.dtype.kind == "f":
        if (values == np.round(values)).all():
            log.warning("%s is %s and is treated as a regression target", location, values.dtype)
        return as_targets(values.reshape(len(values), -1), location), []
    if values.dtype.kind == "U":
        classes, values = factorize_names(values, location)
        check_labels_are_alike(classes, location)
        return torch.from_numpy(values), classes
    if merged := _merge_label_spellings(dataset, target_column, values, dataset_name):
        return torch.from_numpy(merged[1]), merged[0]
    y = as_targets(values, location)
    names = getattr(dataset.features[target_column], "names", [])
    return y, names or [*map(str, range(count_classes(values, dataset_name)))]


def _read_client_ids(
    dataset: Any, client_column: str, dataset_name: str
) -> tuple[list[str], NDArray[np.int64]]:
    """Return the names in the column `client_column`, and each example's index into them, [n].

    Spelling variants of a name are merged, and a `ClassLabel` column gives its own names.
    """
    values = read_column_array(dataset, client_column, dataset_name)
    merged = _merge_label_spellings(dataset, client_column, values, dataset_name)
    labels, values = merged or (getattr(dataset.features[client_column], "names", None), values)
    names, client_ids = factorize_names(values, f"{dataset_name}: {client_column}")
    if labels and values.min() >= 0:
        # A ClassLabel holds indices of names.
        names = [labels[int(index)] for index in names]
    return names, client_ids


def _merge_label_spellings(
    dataset: Any, column: str, values: NDArray[Any], dataset_name: str
) -> tuple[list[str], NDArray[np.int64]] | None:
    """Merge the class names of a `ClassLabel` column that differ only in spaces or Unicode form.

    `values` holds the column's label indices, and `dataset_name` names the dataset in warnings.

    Returns:
        The merged names and the renumbered `values`; None if no names merge or a value is negative.
    """
    labels = getattr(dataset.features[column], "names", None) or []
    names = map_to_canonical_spellings(labels, f"{dataset_name}: {column}")
    index_by_name = {each: index for index, each in enumerate(dict.fromkeys(names.values()))}
    if len(index_by_name) == len(labels) or values.min() < 0:
        return None
    new_index = np.array([index_by_name[names[label]] for label in labels], np.int64)
    return [*index_by_name], new_index[values]
