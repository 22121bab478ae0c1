"""UCI's heart disease data, preprocessed and split as FLamby's Fed-Heart-Disease.

    du Terrail et al. FLamby. 2022. https://arxiv.org/abs/2210.04620
    https://github.com/owkin/FLamby, flamby/datasets/fed_heart_disease/dataset.py

The columns slope, ca and thal are dropped, and then every patient with a missing value. A
cholesterol or blood pressure of 0 counts as a measurement, unlike in `heart_disease`.
"""

from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedlocal.data.dataset import Dataset
from fedlocal.data.loaders.heart_disease import CATEGORY_LEVELS, COLUMNS, HOSPITALS, read_hospital
from fedlocal.utils.arrays import FloatArray, IntArray

_NUMERIC_COLUMNS = ("age", "sex", "trestbps", "chol", "fbs", "thalach", "exang", "oldpeak")
_ONE_HOT_COLUMNS = ("cp", "restecg")
_TRAIN_FRACTION = 0.66
_SPLIT_SEED = 43
# Added to each standard deviation.
_EPSILON = 1e-9
# Taken from training examples; see `Dataset.learnt`.
FITTED_STATISTICS = "each hospital's means and deviations"


class _PatientExamples(NamedTuple):
    """The examples of some patients of one hospital.

    Attributes:
        x: Features, [n, 13].
        y: Labels, [n]; 1 is disease.
    """

    x: FloatArray
    y: NDArray[np.int64]


def flamby_heart(path: str | Path) -> Dataset:
    """FLamby's heart disease benchmark: 740 patients of four hospitals, 13 inputs, 2 classes.

    The split is FLamby's fixed one: Cleveland, Hungarian, Switzerland and VA train on 199, 172, 30
    and 85 patients, and test on 104, 89, 16 and 45. Each hospital standardizes all inputs by its
    own training patients.

    Args:
        path: Folder with UCI's four files; see `heart_disease`.

    Returns:
        float32 inputs [n, 13]: age, sex, trestbps, chol, fbs, thalach, exang, oldpeak, then cp and
        restecg one-hot without their first levels. Each hospital is a natural client with its own
        test patients. Class 1 is disease.

    Raises:
        FileNotFoundError: A file is missing.
        ValueError: A malformed line, or a hospital with fewer than four complete patients.
    """
    folder = Path(path).expanduser()
    hospital_splits = (_preprocess_hospital(folder, hospital) for hospital in HOSPITALS)
    train, test = zip(*hospital_splits, strict=True)
    return Dataset(
        "flamby_heart",
        *_concat_hospitals(train),
        *_concat_hospitals(test),
        num_classes=2,
        client_ids=_build_hospital_ids(train),
        test_client_ids=_build_hospital_ids(test),
        client_names=HOSPITALS,
        learnt=(FITTED_STATISTICS,),
        set_aside=("test",),
    )


def _preprocess_hospital(folder: Path, hospital: str) -> tuple[_PatientExamples, _PatientExamples]:
    """Return the standardized training and test patients of a hospital, in the file's order."""
    x, y = _encode_complete_rows(*read_hospital(folder, hospital, "flamby_heart"))
    if len(y) < 4:
        raise ValueError(
            f"dataset flamby_heart: {hospital} has {len(y)} patients without missing values, and"
            f" at least 4 are needed; {folder} should hold UCI's files as published"
        )
    is_test = np.isin(np.arange(len(y)), _choose_test_rows(y))
    x = (x - x[~is_test].mean(0)) / (x[~is_test].std(0, ddof=1) + _EPSILON)
    return _PatientExamples(x[~is_test], y[~is_test]), _PatientExamples(x[is_test], y[is_test])


def _encode_complete_rows(table: FloatArray, y: NDArray[np.int64]) -> _PatientExamples:
    """Drop patients with missing values, and encode the others as FLamby's 13 features.

    `table` has one hospital's raw columns, and `y` its labels. The columns slope, ca and thal are
    ignored; cp and restecg are one-hot encoded without their first categories.
    """
    columns = dict(zip(COLUMNS, table.T, strict=True))
    is_complete = ~np.isnan([columns[name] for name in (*_NUMERIC_COLUMNS, *_ONE_HOT_COLUMNS)]).any(
        0
    )
    levels = [
        columns[name] == level for name in _ONE_HOT_COLUMNS for level in CATEGORY_LEVELS[name][1:]
    ]
    x = np.column_stack([*(columns[name] for name in _NUMERIC_COLUMNS), *levels])
    return _PatientExamples(x[is_complete], y[is_complete])


def _choose_test_rows(y: NDArray[np.int64]) -> IntArray:
    """Return the indices of one hospital's test patients in FLamby's fixed split."""
    from sklearn.model_selection import train_test_split

    _, rows = train_test_split(
        np.arange(len(y)),
        train_size=_TRAIN_FRACTION,
        test_size=1 - _TRAIN_FRACTION,
        random_state=_SPLIT_SEED,
        stratify=y if np.bincount(y, minlength=2).min() > 2 else None,
    )
    return np.asarray(rows)


def _concat_hospitals(hospitals: tuple[_PatientExamples, ...]) -> tuple[Tensor, Tensor]:
    """Return the concatenated float32 inputs and the labels of all hospitals."""
    x, y = (torch.from_numpy(np.concatenate(part)) for part in zip(*hospitals, strict=True))
    return x.float(), y


def _build_hospital_ids(hospitals: tuple[_PatientExamples, ...]) -> NDArray[np.int64]:
    """Return the hospital index of each patient, [n]."""
    return np.repeat(np.arange(len(hospitals)), [len(each.y) for each in hospitals])
