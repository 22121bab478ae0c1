"""UCI's heart disease data, with one client for each of the four hospitals, in two encodings.

    Janosi, Steinbrunn, Pfisterer, Detrano. 1989. https://doi.org/10.24432/C52P4X
    As federated data: du Terrail et al. FLamby. 2022. https://arxiv.org/abs/2210.04620
    https://github.com/owkin/FLamby, flamby/datasets/fed_heart_disease/dataset.py

`heart_disease` keeps all patients and all 13 columns, and imputes missing values. age, trestbps,
chol, thalach, oldpeak and ca (a count) are numbers, standardized; sex, fbs and exang are 0 or 1;
cp, restecg, slope and thal are one-hot encoded. That makes 22 features. A cholesterol or blood
pressure of 0, as all of Switzerland's cholesterol, is not a measurement and counts as missing.

`flamby_heart` preprocesses and splits the files as FLamby's Fed-Heart-Disease. It drops slope, ca
and thal, most of whose values are missing outside Cleveland, and then every patient with a missing
value, which leaves 740 of 920. A cholesterol or blood pressure of 0 counts as a measurement.
"""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from fedlocal.data.dataset import Dataset
from fedlocal.data.files import require_file
from fedlocal.data.metadata import Term
from fedlocal.data.stratified_split import stratified_split
from fedlocal.data.tables.columns import BadCell, column_to_floats
from fedlocal.data.tables.files.frames import read_table_file
from fedlocal.data.tables.fitting import Target
from fedlocal.data.tables.preparation import Preparation, find_schema_warnings
from fedlocal.data.tables.public import read_public_column_metadata
from fedlocal.data.tables.sheets import add_location_to_cell_errors
from fedlocal.utils.arrays import FloatArray
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

HOSPITALS = ("cleveland", "hungarian", "switzerland", "va")
COLUMNS = (
    "age", "sex", "cp", "trestbps", "chol", "fbs", "restecg",
    "thalach", "exang", "oldpeak", "slope", "ca", "thal",
)  # fmt: skip
# Levels of the categorical columns, from UCI's description.
CATEGORY_LEVELS = {
    "sex": (0, 1),
    "cp": (1, 2, 3, 4),
    "fbs": (0, 1),
    "restecg": (0, 1, 2),
    "exang": (0, 1),
    "slope": (1, 2, 3),
    "thal": (3, 6, 7),
}
_ZERO_IS_MISSING_COLUMNS = ("trestbps", "chol")
_REQUIRED_COLUMNS = ("age", "sex", "cp")
# The statistics that `flamby_heart` takes from training examples; see `Dataset.learnt`.
FITTED_STATISTICS = "each hospital's means and deviations"
_FLAMBY_NUMERIC_COLUMNS = ("age", "sex", "trestbps", "chol", "fbs", "thalach", "exang", "oldpeak")
_FLAMBY_ONE_HOT_COLUMNS = ("cp", "restecg")
_FLAMBY_TRAIN_FRACTION = 0.66
_FLAMBY_SPLIT_SEED = 43


def heart_disease(
    path: str | Path,
    test_fraction: float = 0.2,
    seed: int = 0,
    indicators: bool = False,
    per_hospital: bool = False,
    preparation: str | None = None,
    test_rows: Sequence[int] | None = None,
) -> Dataset:
    """Load UCI's heart disease diagnoses: 303 + 294 + 123 + 200 patients, 2 classes.

    Missing numbers are imputed with the median and missing categories with the most frequent
    category; then numeric columns are standardized. These statistics are fitted on the training
    examples only, pooled over all hospitals unless `per_hospital` is set.

    Args:
        path: Folder with processed.cleveland.data, processed.hungarian.data,
            processed.switzerland.data and processed.va.data.
        test_fraction: Fraction of each hospital's patients to test on, stratified by disease.
        seed: Seed of the train/test split.
        indicators: Add a missing-value indicator (1 = missing) for each of the ten columns that
            have missing values.
        per_hospital: Fit on each hospital's own training examples, as hospitals that share no
            statistics must; numbers that a hospital never measures become 0.
        preparation: File with ranges and categories of `COLUMNS` that are public knowledge; see
            `fedlocal.data.tables.public`. None fits them on the training examples.
        test_rows: Indices of the test patients, numbered consecutively across the four files; they
            replace the random split.

    Returns:
        float32 inputs, [n, 22] or [n, 32], or those of `preparation`; `client_ids` 0..3 in the
        order Cleveland, Hungarian, Switzerland, VA. Class 1 is disease, whatever its degree
        (targets 1 to 4).

    Raises:
        FileNotFoundError: A file is missing.
        ValueError: A malformed line, named by its number, or test_fraction out of range.
    """
    tables, labels = zip(
        *(_read_cleaned_hospital(Path(path), name) for name in HOSPITALS), strict=True
    )
    splits = [stratified_split(y, test_fraction, seed) for y in labels]
    if test_rows is not None:
        ends = np.cumsum([len(y) for y in labels])
        test_masks = np.split(np.isin(np.arange(ends[-1]), test_rows), ends[:-1])
        splits = [(np.flatnonzero(~is_test), np.flatnonzero(is_test)) for is_test in test_masks]
    train = [table[rows] for table, (rows, _) in zip(tables, splits, strict=True)]
    test = [table[rows] for table, (_, rows) in zip(tables, splits, strict=True)]
    if preparation is None:
        learnt = ("means, deviations and medians of numbers", "the most frequent levels")
        pooled = _fit_statistics(np.concatenate(train))
        # A hospital that is held out entirely uses the statistics of the others.
        statistics = [
            _fit_statistics(table) if per_hospital and len(table) else pooled for table in train
        ]
        if per_hospital:
            terms = []
        else:
            missing_counts = np.isnan(np.concatenate(train)).sum(0).tolist()
            terms = _build_feature_metadata(pooled, missing_counts)
        x_train, x_test = (_encode_tables(part, statistics, indicators) for part in (train, test))
    elif per_hospital:
        raise ValueError(
            "dataset heart_disease: per_hospital fits the statistics that preparation already"
            " provides; set only one of the two"
        )
    else:
        # Nothing is fitted on patient data, so this preprocessing reveals nothing about them.
        learnt = ()
        public = read_public_column_metadata(preparation)
        public = replace(public, target=Target("disease", ("0", "1")))
        preprocessing = public.build_preparation(Path(path), COLUMNS, COLUMNS)
        for line in preprocessing.lines():
            log.warning("%s", line)
        terms = preprocessing.terms
        x_train, x_test = (
            _encode_with_public_preprocessing(part, preprocessing, indicators)
            for part in (train, test)
        )
    if terms and indicators:
        terms += [Term(f"{name} missing") for name in COLUMNS if name not in _REQUIRED_COLUMNS]
    y_train = np.concatenate([y[rows] for y, (rows, _) in zip(labels, splits, strict=True)])
    y_test = np.concatenate([y[rows] for y, (_, rows) in zip(labels, splits, strict=True)])
    return Dataset(
        "heart_disease",
        x_train,
        torch.from_numpy(y_train),
        x_test,
        torch.from_numpy(y_test),
        num_classes=2,
        client_ids=_build_client_ids(train),
        test_client_ids=_build_client_ids(test),
        client_names=HOSPITALS,
        learnt=learnt,
        set_aside=("test",),
        terms=terms,
    )


def _encode_with_public_preprocessing(
    tables: list[FloatArray], preprocessing: Preparation, adds_missing_flags: bool
) -> torch.Tensor:
    """Encode all hospitals' tables with publicly known ranges and categories, float32 [n, d].

    `adds_missing_flags` appends missing-value indicators.
    """
    import pandas as pd

    table = np.concatenate(tables)
    frame = pd.DataFrame(table, columns=[*COLUMNS])
    for line in find_schema_warnings(preprocessing.wrap_frame(frame), preprocessing):
        log.warning("heart_disease: %s", line)
    parts: list[NDArray[np.floating]] = [preprocessing.encode_rows(frame)]
    if adds_missing_flags:
        parts.append(_build_missing_indicators(table))
    return torch.from_numpy(np.concatenate(parts, axis=1).astype(np.float32))


class _ColumnStatistics(NamedTuple):
    """Statistics for imputing and standardizing the 13 columns.

    Attributes:
        fill: The value that replaces a missing value, [13].
        mean: The mean after imputation, [13].
        std: The standard deviation after imputation, or 1 for a constant column, [13].
    """

    fill: FloatArray
    mean: FloatArray
    std: FloatArray


def _fit_statistics(table: FloatArray) -> _ColumnStatistics:
    """Compute each column's imputation value, mean and std from training rows, [n, 13]."""
    fill = np.zeros(len(COLUMNS))
    for index, name in enumerate(COLUMNS):
        observed = table[~np.isnan(table[:, index]), index]
        if name in CATEGORY_LEVELS:
            levels = CATEGORY_LEVELS[name]
            # The lowest level wins a tie, and is also used if none was measured.
            fill[index] = levels[np.argmax([np.count_nonzero(observed == one) for one in levels])]
        elif len(observed):
            fill[index] = np.median(observed)
    filled = np.where(np.isnan(table), fill, table)
    std = filled.std(axis=0)
    return _ColumnStatistics(fill, filled.mean(axis=0), np.where(std > 0, std, 1.0))


def _build_feature_metadata(statistics: _ColumnStatistics, missing_counts: list[int]) -> list[Term]:
    """Return the source column, and the category or scaling, of each of the 22 encoded features.

    Reports use this to show model coefficients in the original units. `missing_counts` has the
    number of imputed training values in each of the 13 raw columns.
    """
    terms = list[Term]()
    for name, mean, std in zip(
        COLUMNS, statistics.mean.tolist(), statistics.std.tolist(), strict=True
    ):
        levels = CATEGORY_LEVELS.get(name, ())
        number = Term(name) if levels else Term(name, None, mean, std)
        terms += [Term(name, str(level)) for level in levels] if len(levels) > 2 else [number]
    return [term._replace(filled=missing_counts[COLUMNS.index(term.column)]) for term in terms]


def _build_missing_indicators(table: FloatArray) -> FloatArray:
    """Return missing-value indicators (1 = missing) for the columns that may have gaps."""
    return np.isnan(table[:, [name not in _REQUIRED_COLUMNS for name in COLUMNS]]) * 1.0


def _encode_tables(
    tables: list[FloatArray], statistics: list[_ColumnStatistics], adds_missing_flags: bool
) -> torch.Tensor:
    """Impute, standardize and one-hot encode each hospital's table, as float32 [n, d]."""
    encoded = []
    for table, fitted in zip(tables, statistics, strict=True):
        filled = np.where(np.isnan(table), fitted.fill, table)
        scaled = (filled - fitted.mean) / fitted.std
        features = []
        for index, name in enumerate(COLUMNS):
            levels = CATEGORY_LEVELS.get(name)
            if levels is None:
                features.append(scaled[:, index, None])
            elif len(levels) == 2:
                features.append(filled[:, index, None])
            else:
                features.append((filled[:, index, None] == levels).astype(np.float64))
        if adds_missing_flags:
            features.append(_build_missing_indicators(table))
        encoded.append(np.concatenate(features, axis=1))
    return torch.from_numpy(np.concatenate(encoded).astype(np.float32))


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
    hospitals = (_preprocess_as_flamby(folder, hospital) for hospital in HOSPITALS)
    train, test = zip(*hospitals, strict=True)
    return Dataset(
        "flamby_heart",
        torch.from_numpy(np.concatenate([one.x for one in train])).float(),
        torch.from_numpy(np.concatenate([one.y for one in train])),
        torch.from_numpy(np.concatenate([one.x for one in test])).float(),
        torch.from_numpy(np.concatenate([one.y for one in test])),
        num_classes=2,
        client_ids=_build_client_ids([one.x for one in train]),
        test_client_ids=_build_client_ids([one.x for one in test]),
        client_names=HOSPITALS,
        learnt=(FITTED_STATISTICS,),
        set_aside=("test",),
    )


def _preprocess_as_flamby(folder: Path, hospital: str) -> tuple[_PatientExamples, _PatientExamples]:
    """Return the standardized training and test patients of a hospital, in the file's order."""
    from sklearn.model_selection import train_test_split

    table, y = _read_hospital(folder, hospital, "flamby_heart")
    columns = dict(zip(COLUMNS, table.T, strict=True))
    used = [columns[name] for name in (*_FLAMBY_NUMERIC_COLUMNS, *_FLAMBY_ONE_HOT_COLUMNS)]
    is_complete = ~np.isnan(used).any(0)
    features = [columns[name] for name in _FLAMBY_NUMERIC_COLUMNS]
    for name in _FLAMBY_ONE_HOT_COLUMNS:
        features += [columns[name] == level for level in CATEGORY_LEVELS[name][1:]]
    x = np.column_stack(features)[is_complete]
    y = y[is_complete]
    if len(y) < 4:
        raise ValueError(
            f"dataset flamby_heart: {hospital} has {len(y)} patients without missing values, and"
            f" at least 4 are needed; {folder} should hold UCI's files as published"
        )

    _, test_rows = train_test_split(
        np.arange(len(y)),
        train_size=_FLAMBY_TRAIN_FRACTION,
        test_size=1 - _FLAMBY_TRAIN_FRACTION,
        random_state=_FLAMBY_SPLIT_SEED,
        stratify=y if np.bincount(y, minlength=2).min() > 2 else None,
    )
    is_test = np.isin(np.arange(len(y)), test_rows)
    x = (x - x[~is_test].mean(0)) / (x[~is_test].std(0, ddof=1) + 1e-9)
    return _PatientExamples(x[~is_test], y[~is_test]), _PatientExamples(x[is_test], y[is_test])


def _read_cleaned_hospital(folder: Path, hospital: str) -> tuple[FloatArray, NDArray[np.int64]]:
    """Read a hospital's columns and labels; a cholesterol or blood pressure of 0 becomes NaN."""
    table, labels = _read_hospital(folder, hospital, "heart_disease")
    is_missing = (table == 0) & np.isin(COLUMNS, _ZERO_IS_MISSING_COLUMNS)
    return np.where(is_missing, np.nan, table), labels


def _read_hospital(
    folder: Path, hospital: str, loader_name: str
) -> tuple[FloatArray, NDArray[np.int64]]:
    """Read a hospital's columns, [n, 13] with NaN for "?", and its labels [n].

    Raises:
        FileNotFoundError: The file is missing; the message names the `loader_name`.
        ValueError: A malformed line.
    """
    file = require_file(
        folder / f"processed.{hospital}.data", loader_name, "one of UCI's four processed files"
    )
    sheet = read_table_file(file, encoding="utf-8", names=COLUMNS[:1])
    if sheet.frame.shape[1] != len(COLUMNS) + 1:
        raise ValueError(f"{file}: {sheet.frame.shape[1]} columns; {len(COLUMNS) + 1} needed")
    frame = sheet.frame.set_axis([*COLUMNS, "target"], axis=1)
    with add_location_to_cell_errors([sheet]):
        table = np.column_stack([column_to_floats(cells) for _, cells in frame.items()])
        for name in (*_REQUIRED_COLUMNS, "target"):
            if frame[name].hasnans:
                raise BadCell(frame[name][frame[name].isna()], "but every patient needs a value")
        for name, levels in (CATEGORY_LEVELS | {"target": (0, 1, 2, 3, 4)}).items():
            if (is_other := frame[name].notna() & ~frame[name].isin(levels)).any():
                raise BadCell(frame[name][is_other], f"which is none of {levels}")
    return table[:, :-1], (table[:, -1] > 0).astype(np.int64)


def _build_client_ids(tables: list[FloatArray]) -> NDArray[np.int64]:
    """Return the hospital index of each patient, [n], given one table of patients per hospital."""
    return np.repeat(np.arange(len(tables)), [len(table) for table in tables])
