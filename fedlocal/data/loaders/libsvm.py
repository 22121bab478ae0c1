"""Load text files in LIBSVM format, such as w8a, a9a, ijcnn1 and covtype.

Format: one example per line, `label index:value index:value ...`, indices from 1, ascending,
zeros left out; `#` begins a comment. A file in which an index is 0 counts from 0, as those of
scikit-learn do. Source: Chang and Lin. LIBSVM. 2011.
https://www.csie.ntu.edu.tw/~cjlin/libsvmtools/datasets/
"""

from bisect import bisect_left
from io import BytesIO
from itertools import chain
from math import prod
from pathlib import Path
from typing import Any

import numpy as np
import torch

from fedlocal.data.dataset import Dataset
from fedlocal.data.files import require_file
from fedlocal.data.metadata import Vocabulary
from fedlocal.data.stratified_split import stratified_split
from fedlocal.data.tables.columns import format_name_list
from fedlocal.utils.files.reading import check_unpacked_size, read_text, wrap_memory_errors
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
    path = require_file(path, "libsvm", _EXPECTED_CONTENT)
    files = [path]
    if test is not None:
        files.append(require_file(test, "libsvm", _EXPECTED_CONTENT))
        if files[1].samefile(path):
            raise ValueError(f"dataset.test={test} is also the training file; give another one")
    else:
        stem = path.name.removesuffix(".gz").removesuffix(".tr").removesuffix(".train")
        official = (path.with_name(stem + end) for end in (".t", ".t.gz", ".test", ".test.gz"))
        if other := next(filter(Path.is_file, official), None):
            log.warning("%s is not read; dataset.test=%s makes it the test set", other.name, other)
    if task not in (None, "classification", "regression"):
        raise ValueError(
            f"dataset.task must be classification, regression or null (None), got {task!r}"
        )
    is_regression = task == "regression"
    with wrap_memory_errors(path):
        x, labels_by_file = _read_files(files, num_features)
    targets = np.concatenate(labels_by_file)
    num_train = len(labels_by_file[0])
    if not np.isfinite(targets).all():
        raise ValueError(f"{path}: a label is not a finite number")
    if not is_regression and (fractions := targets[targets % 1 != 0]).size:
        raise ValueError(
            f"{path}: label '{fractions[0]:g}' is not an integer, which class labels must be; for"
            " regression set dataset.task=regression"
        )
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


def _read_files(files: list[Path], num_features: int | None) -> tuple[np.ndarray, list[np.ndarray]]:
    """Return the inputs of all files as one float32 matrix, and the labels of each file."""
    from scipy.sparse import vstack

    contents = [read_text(file).encode() for file in files]
    try:
        parts = _parse_texts(contents, num_features)
    except (ValueError, OverflowError) as error:
        place = _locate_bad_line(files, contents, num_features)
        raise ValueError(
            f"{place}: {str(error)[:100]}; a line has a label and ascending pairs index:value"
        ) from None
    for file, x in zip(files, parts[::2], strict=True):
        if not x.nnz:
            raise ValueError(f"{file}: no example with a feature in the file")
        if num_features is None:
            advice = f"if the largest index is right, set dataset.num_features={x.shape[1]}"
            check_unpacked_size(file, 4 * prod(x.shape), advice, max_ratio=_MAX_EXPANSION_RATIO)
    return vstack(parts[::2]).toarray(), parts[1::2]


def _parse_texts(contents: list[bytes], num_features: int | None) -> Any:
    """Return the sparse inputs and the labels of each text, in turn."""
    from sklearn.datasets import load_svmlight_files

    options: dict[str, Any] = {"n_features": num_features, "dtype": np.float32}
    return load_svmlight_files([*map(BytesIO, contents)], **options)


def _locate_bad_line(files: list[Path], contents: list[bytes], num_features: int | None) -> str:
    """Find the first line that scikit-learn refuses, which its error does not name."""
    lines = [content.splitlines(keepends=True) for content in contents]
    text = [*chain(*lines)]

    def is_refused(last: int) -> bool:
        try:
            _parse_texts([b"\n".join(text[: last + 1])], num_features)
        except ValueError, OverflowError:
            return True
        return False

    at = bisect_left(range(len(text)), True, key=is_refused)
    is_test = at >= len(lines[0])
    return f"{files[-is_test]}, line {at + 1 - is_test * len(lines[0])}"
