"""Load text files in LIBSVM format, such as w8a, a9a, ijcnn1 and covtype.

Format: one example per line, `label index:value index:value ...`, indices from 1, ascending,
zeros left out; `#` begins a comment. A file in which an index is 0 counts from 0, as those of
scikit-learn do. Source: Chang and Lin. LIBSVM. 2011.
https://www.csie.ntu.edu.tw/~cjlin/libsvmtools/datasets/
"""

from itertools import pairwise
from math import isfinite
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch

from fedlocal.data.dataset import Dataset
from fedlocal.data.loaders.download import require_file
from fedlocal.data.loaders.text.stored_vocabulary import Vocabulary
from fedlocal.data.stratified_split import stratified_split
from fedlocal.data.tables.columns import format_name_list
from fedlocal.utils.reading import check_unpacked_size, read_text, wrap_memory_errors
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

_EXPECTED_CONTENT = "LIBSVM text, plain or .gz,"
# Limit on the ratio of the dense matrix's size to the sparse file's size; rcv1 has a ratio of 280.
_MAX_EXPANSION_RATIO = 1000


def libsvm(
    path: str | Path,
    test_fraction: float = 0.2,
    num_features: int | None = None,
    seed: int = 0,
    task: str | None = None,
    test: str | Path | None = None,
) -> Dataset:
    """Read a LIBSVM file, plain or gzipped, into a dense float32 matrix.

    Args:
        path: The file.
        test_fraction: Fraction of each class, or of all examples of a regression, to test on; 0 for
            no test set. Not used with `test`.
        num_features: Width of the matrix; None takes the largest index in the files.
        seed: Seed of the train/test split.
        task: "classification" or "regression"; None treats integer labels as classes and rejects
            other labels.
        test: File of test examples, such as a9a.t. Both files share their features and classes.

    Returns:
        Labels of a classification are the file's integers in ascending order mapped to 0..C-1:
        -1/+1 become 0/1. Targets of a regression are float32 [n, 1].

    Raises:
        FileNotFoundError: No file at `path` or `test`.
        ValueError: A malformed line (named by its number), an index above num_features, labels
            of classes that are not integers, only one class.
    """
    files = _resolve_data_files(path, test)
    path = files[0]
    if task not in (None, "classification", "regression"):
        raise ValueError(
            f"dataset.task must be classification, regression or null (None), got {task!r}"
        )
    is_regression = task == "regression"
    with wrap_memory_errors(path):
        parsed = [_parse_file(file, num_features, is_regression) for file in files]
        x = _build_dense_matrix(files, parsed, num_features)
    targets = np.concatenate([each.labels for each in parsed])
    num_train = len(parsed[0].labels)
    classes, labels = np.unique(targets, return_inverse=True)
    if is_regression:
        # One class: the split takes its share of all examples.
        labels = np.zeros(len(targets), dtype=np.int64)
    elif len(train_classes := np.unique(targets[:num_train])) < 2:
        raise ValueError(
            f"{path}: every label is {train_classes[0]:g}; at least two classes needed"
        )
    elif len(unseen := np.setdiff1d(classes, train_classes)):
        log.warning(
            "%s has labels that %s lacks, and each becomes a separate class: %s",
            files[1],
            path,
            format_name_list([f"{label:g}" for label in unseen]),
        )
    if test is None:
        train_rows, test_rows = map(torch.from_numpy, stratified_split(labels, test_fraction, seed))
    else:
        train_rows = slice(num_train)
        test_rows = slice(num_train, None)
    column = targets.astype(np.float32)[:, None] if is_regression else labels.astype(np.int64)
    inputs = torch.from_numpy(x)
    y = torch.from_numpy(column)
    return Dataset(
        "libsvm",
        inputs[train_rows],
        y[train_rows],
        inputs[test_rows],
        y[test_rows],
        num_classes=None if is_regression else len(classes),
        learnt=(),
        set_aside=("test",) if test is None else (),
        vocabulary=Vocabulary(classes=() if is_regression else [str(int(one)) for one in classes]),
    )


class _SparseExamples(NamedTuple):
    """The labels of a LIBSVM file, and its features in coordinate (COO) format.

    Attributes:
        labels: The label of each example.
        rows: The example index of each stored value.
        columns: The feature index of each stored value, as written in the file.
        values: The stored values.
    """

    labels: list[float]
    rows: list[int]
    columns: list[int]
    values: list[float]


def _resolve_data_files(path: str | Path, test: str | Path | None) -> list[Path]:
    """Return the file to train on, and the file to test on if one is given."""
    file = require_file(path, "libsvm", _EXPECTED_CONTENT)
    if test is not None:
        test_file = require_file(test, "libsvm", _EXPECTED_CONTENT)
        if test_file.samefile(file):
            raise ValueError(f"dataset.test={test} is also the training file; give another one")
        return [file, test_file]
    stem = file.name.removesuffix(".gz").removesuffix(".tr").removesuffix(".train")
    official = (file.with_name(stem + ending) for ending in (".t", ".t.gz", ".test", ".test.gz"))
    if sibling := next(filter(Path.is_file, official), None):
        log.warning("%s is not read; dataset.test=%s makes it the test set", sibling.name, sibling)
    return [file]


def _parse_file(path: Path, num_features: int | None, is_regression: bool) -> _SparseExamples:
    """Parse a LIBSVM text file into its labels and sparse feature values.

    Raises:
        ValueError: A line is malformed, a feature index exceeds `num_features`, a label is not an
            integer although `is_regression` is False, or the file has no features.
    """
    labels: list[float] = []
    rows: list[int] = []
    columns: list[int] = []
    values: list[float] = []
    for number, line in enumerate(read_text(path).split("\n"), start=1):
        fields = line.partition("#")[0].split()
        if not fields:
            continue
        try:
            label, indices, numbers = _parse_line(fields, is_regression)
            if indices and num_features is not None and indices[-1] > num_features:
                raise ValueError(f"index {indices[-1]} is above num_features={num_features}")
        except ValueError as error:
            raise ValueError(f"{path}, line {number}: {error}") from None
        rows.extend([len(labels)] * len(indices))
        labels.append(label)
        columns.extend(indices)
        values.extend(numbers)
    if not columns:
        raise ValueError(f"{path}: no example with a feature in the file")
    return _SparseExamples(labels, rows, columns, values)


def _build_dense_matrix(
    files: list[Path], parsed: list[_SparseExamples], num_features: int | None
) -> np.ndarray:
    """Stack the parsed examples of all files into one dense float32 matrix, [n, features]."""
    first_index = min(1, *(min(examples.columns) for examples in parsed))
    last_index, path = max(
        (max(examples.columns), file) for examples, file in zip(parsed, files, strict=True)
    )
    width = num_features or last_index + 1 - first_index
    count = sum(len(examples.labels) for examples in parsed)
    if last_index - first_index >= width:
        raise ValueError(
            f"{path}: the indices run from 0 to {last_index}, which requires"
            f" dataset.num_features={last_index + 1}, got {num_features}"
        )
    if num_features is None:
        advice = f"if the largest index is right, set dataset.num_features={width}"
        for file, examples in zip(files, parsed, strict=True):
            check_unpacked_size(
                file, 4 * len(examples.labels) * width, advice, max_ratio=_MAX_EXPANSION_RATIO
            )
    x = _allocate_matrix(path, count, width)
    start = 0
    for examples in parsed:
        x[start:][examples.rows, np.array(examples.columns, dtype=np.int64) - first_index] = (
            examples.values
        )
        start += len(examples.labels)
    return x


def _allocate_matrix(path: Path, num_rows: int, num_columns: int) -> np.ndarray:
    """Return a float32 zero matrix; raise a ValueError that names `path` if memory is too small."""
    try:
        return np.zeros((num_rows, num_columns), dtype=np.float32)
    except (MemoryError, ValueError) as error:
        raise ValueError(
            f"{path}: {num_rows} examples of {num_columns} features do not fit into memory as a"
            " matrix; is the largest index right?"
        ) from error


def _parse_line(fields: list[str], is_regression: bool) -> tuple[float, list[int], list[float]]:
    """Return a line's label, feature indices and values; class labels must be integers."""
    try:
        label = float(fields[0])
    except ValueError:
        raise ValueError(f"label {fields[0][:80]!r} is not a number") from None
    if is_regression and not isfinite(label):
        raise ValueError(f"target {fields[0][:80]!r} is not a finite number")
    if not is_regression and not label.is_integer():
        raise ValueError(
            f"label {fields[0][:80]!r} is not an integer, which class labels must be; for"
            " regression set dataset.task=regression"
        )
    try:
        pairs = [field.split(":") for field in fields[1:]]
        indices = [int(index) for index, _ in pairs]
        values = [float(value) for _, value in pairs]
    except ValueError:
        raise ValueError(
            f"expected 'index:value' but found {_find_malformed_field(fields[1:])!r}"
        ) from None
    ascending = all(a < b for a, b in pairwise(indices))
    if not ascending or (indices and indices[0] < 0):
        raise ValueError(f"indices must begin at 0 or 1 and ascend, got {indices[:5]}...")
    return label, indices, values


def _find_malformed_field(fields: list[str]) -> str:
    """Return the first token of a LIBSVM line that is not `index:value`, cut to 80 characters."""
    for field in fields:
        try:
            index, value = field.split(":")
            _ = int(index), float(value)
        except ValueError:
            return field[:80]
    raise AssertionError("called on fields that all parse")
