"""A machine's own table, prepared as on all other machines, or its numbers as they stand."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from numpy.typing import NDArray
from torch import Tensor

from fedlocal.data.dataset import Dataset
from fedlocal.data.tables.columns import Column, Frame, Number, Target, listed, texts_of
from fedlocal.data.tables.files.cells import is_number
from fedlocal.data.tables.fitting import NAMELESS, record_names
from fedlocal.data.tables.machines.first_line import read_named
from fedlocal.data.tables.machines.joining import COLUMNS, read_preparation
from fedlocal.data.tables.preparation import Preparation
from fedlocal.data.tables.public import Public
from fedlocal.utils.suggest import did_you_mean

log = logging.getLogger(__name__)

# Names of the target in a table without a common preparation, in lower case.
_TARGETS = ("y", "label")
# Names of a column that counts the rows.
_COUNTERS = ("id", "index", "row")
_DESCRIBE = "`fedlocal-deploy describe` or dataset.preparation prepares such columns alike"


def shared_columns(
    data: str | Path | None, columns: str | Path | Public | None = None
) -> Preparation | Public | None:
    """Return the preparation of all machines from a file, by default the one beside the data."""
    if isinstance(columns, Public):
        return columns
    if columns is None:
        beside = None if data is None else Path(data).expanduser().parent / COLUMNS
        return read_preparation(beside) if beside and beside.is_file() else None
    return read_preparation(Path(columns).expanduser())


def prepared(path: Path, given: Preparation | Public) -> Dataset:
    """Read a table as all machines do."""
    preparation = given.alone() if isinstance(given, Public) else given
    target = preparation.target
    frame = read_named(path, [target.name.lower()], preparation.texts)
    names = [str(name) for name in frame]
    if target.name not in names:
        near = did_you_mean(target.name, names)
        raise ValueError(f"{path}: there is no column {target.name}{near}, which is the target")
    known = frame[target.name].notna()
    if not known.all():
        log.warning("%s: %d rows without %s are left out", path, (~known).sum(), target.name)
        frame = frame[known]
    if isinstance(given, Public):
        inputs = [name for name in names if name != target.name]
        preparation = given.prepares(path, names, inputs, {})
        if preparation.left_out:
            log.warning("%s: no inputs are %s", path, listed(preparation.left_out))
    with _naming(path):
        x = torch.from_numpy(preparation.inputs(frame))
        y = torch.from_numpy(target.encode(frame[target.name]))
    for line in preparation.losses(frame):
        log.warning("%s: %s", path, line)
    count = None if target.classes is None else len(target.classes)
    y = y.to(x.dtype).unsqueeze(1) if count is None else y
    learnt = preparation.learnt
    return Dataset(str(path), x, y, None, None, count, preparation=preparation, learnt=learnt)


def read_numbers(path: Path) -> tuple[Tensor, NDArray[Any], str, tuple[Number, ...]]:
    """Return inputs and targets of a table as they stand, the target's name and the inputs."""
    frame = read_named(path, _TARGETS)
    names = [str(name) for name in frame]
    target = _target(path, names)
    inputs = [name for name in names if name != target]
    for name in inputs:
        _check_numbers(path, frame[name])
    _check_records(path, frame, inputs)
    y = frame[target]
    if y.isna().any():
        row = int(y.isna().argmax()) + 1
        raise ValueError(
            f"{path}: example {row} has no {target}, the target; an empty cell, NA and None are"
            " missing values"
        )
    columns = tuple(Number(name, float(frame[name].median())) for name in inputs)
    with _naming(path):
        x = torch.from_numpy(Preparation(Target(target), columns, {}).inputs(frame))
    return (
        x,
        y.to_numpy() if y.dtype.kind in "fi" else texts_of(y).to_numpy(object),
        target,
        columns,
    )


@contextmanager
def _naming(path: Path) -> Iterator[None]:
    """Put the file's name before what is said of its columns."""
    try:
        yield
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from error


def _target(path: Path, names: list[str]) -> str:
    if len(names) < 2:
        raise ValueError(f"{path}: a target and an input are needed, and there is {listed(names)}")
    named = [name for name in names if name.lower() in _TARGETS]
    if len(named) > 1:
        raise ValueError(
            f"{path}: has the columns {' and '.join(named)}; rename the one that is an input"
        )
    target = named[0] if named else names[-1]
    if not named or "x" in map(str.lower, names):
        log.warning("%s: the target is %s, and would be a column called label", path, target)
    return target


def _check_numbers(path: Path, column: Column) -> None:
    """Refuse what needs the other machines: categories, missing values, and large numbers."""
    from pandas.api.types import is_integer_dtype, is_numeric_dtype

    missing = column.isna()
    if missing.any():
        found = f"has no value in example {int(missing.argmax()) + 1}"
    elif not is_numeric_dtype(column):
        other = next((cell for cell in column if not is_number(cell, ".")), column.iloc[0])
        found = f"has {other!r}, no number"
    elif is_integer_dtype(column) and (column.astype("float32") != column).any():
        found = f"has {column.abs().max()}, which float32 does not hold"
    else:
        return
    raise ValueError(f"{path}: the column {column.name} {found}; {_DESCRIBE}")


def _check_records(path: Path, frame: Frame, inputs: list[str]) -> None:
    """Refuse what tells a model where an example stands, and name what may."""
    records = record_names([frame], inputs)
    for name, reason in records.items():
        counter = name.lower() in _COUNTERS and bool((frame[name].diff()[1:] == 1).all())
        if counter or reason == NAMELESS:
            raise ValueError(
                f"{path}: the column {name} {reason}; delete it, or name it in the first line if it"
                " is an input"
            )
    if records:
        log.warning(
            "%s: a model may learn the examples by heart from %s; `fedlocal-deploy describe` leaves"
            " such columns out",
            *(path, listed([f"{name} ({reason})" for name, reason in records.items()])),
        )
