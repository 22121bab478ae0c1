"""Rows of a table with the use of each column: a file, or a folder with a file for each client."""

import logging
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from fedlocal.data.tables.columns import (
    Column,
    Frame,
    Target,
    codes_of,
    listed,
    numbers_of,
    texts_of,
)
from fedlocal.data.tables.files.frames import read_frame
from fedlocal.data.tables.fitting import (
    find_column,
    find_columns,
    find_target,
    fit,
    fit_target,
    record_names,
    scaled,
)
from fedlocal.data.tables.preparation import Preparation
from fedlocal.data.tables.public import Public
from fedlocal.utils.arrays import IntArray
from fedlocal.utils.suggest import did_you_mean

log = logging.getLogger(__name__)

SUFFIXES = (".csv", ".tsv", ".txt", ".data", ".arff", ".gz", ".xlsx", ".parquet")
# Names of files in a folder that are parts of one table, and no clients.
PARTS = ("train", "test", "training", "testing", "valid", "validation")
# Name of the client whose rows have none.
UNNAMED = "without a name"


class Rows(NamedTuple):
    """Examples with a target, and what their columns are for.

    frame: All columns. target: Name of one. inputs: Names of those that may be inputs. kept: Those
    that the user wants. left_out: Reason for each other one. source: The file, and how it was read.
    owners: Client of each row, an index of `names`; None without clients. client: The column that
    names it, if one does. known: The preparation, where it is public knowledge.
    """

    frame: Frame
    target: str
    inputs: list[str]
    kept: set[str]
    left_out: dict[str, str]
    source: str
    owners: IntArray | None
    names: tuple[str, ...]
    client: str | None = None
    known: Preparation | None = None

    def target_of(self, column: Column, task: str) -> Target:
        """Return the classes; or that there are numbers, which are not scaled yet."""
        if self.known is None:
            return fit_target(column, task)
        return Target(self.target, self.known.target.classes)

    def scaled(self, target: Target, frame: Frame) -> Target:
        """Return the target with the scale that its numbers have in these training examples."""
        return scaled(target, frame[self.target]) if self.known is None else self.known.target

    def fitted(self, frame: Frame, target: Target) -> Preparation:
        """Return the preparation by these training examples."""
        if self.known is not None:
            return replace(self.known, target=target)
        return replace(
            fit(frame, target, self.inputs, self.left_out, self.kept), source=self.source
        )


def read_rows(
    path: str | Path,
    target: str | int | None,
    client: str | int | None,
    drop: Sequence[str | int],
    keep: Sequence[str | int],
    reading: dict[str, Any],
    public: Public | None = None,
) -> Rows:
    """Read the rows that have a target; see `fedlocal.data.csv`, also for what it refuses."""
    from pandas.api.types import is_numeric_dtype

    path = Path(path).expanduser()
    files = _files(path)
    texts = () if public is None else public.texts
    keep = [keep] if isinstance(keep, str | int) else keep
    named: dict[str, Any] = {"target": target, "client": client, "keep": keep}
    frames = [read_frame(file, **reading, texts=texts, **named) for file in files]
    read_as = "; ".join(dict.fromkeys(frame.attrs["read_as"] for frame in frames)).strip("; ")
    frame = _joined(files, frames)
    columns = [str(name) for name in frames[0].columns]
    by_file = path.is_dir() and client is None
    owner = None if client is None else find_column(columns, client, "client")
    dropped = {name: "as you say" for name in find_columns(columns, drop, "drop")}
    kept = find_columns(columns, keep, "keep")
    free = [name for name in columns if name != owner and name not in dropped]
    if len(free) < 2:
        raise ValueError(f"{path}: a target and an input are needed, and there is {listed(free)}")
    goal = None if target is None else find_column(columns, target, "target")
    if public is not None:
        goal = public.find_target(path, free, goal)
    goal = goal or _common_target(path, frames, free)
    if target is None and frame[goal].hasnans and not is_numeric_dtype(frame[goal]):
        # The words for missing values may be classes.
        return read_rows(path, goal, client, drop, keep, reading, public)
    inputs = [name for name in free if name != goal]
    unsure = [name for name in inputs if name not in kept and public is None]
    records = record_names(frames, unsure)
    ids, names = None, ("",)
    if by_file:
        ids = np.repeat(np.arange(len(files)), [len(each) for each in frames])
        names = tuple(_name(file) for file in files)
    elif owner is not None:
        ids, names = _owners(frame, owner)
    left_out = dropped | records
    known = frame[goal].notna().to_numpy()
    if not known.all():
        left_out[f"{(~known).sum()} rows"] = f"no {goal}"
        frame, ids = frame[known], None if ids is None else ids[known]
    source = f"{path.name} ({read_as})" if read_as else path.name
    inputs = [name for name in inputs if name not in records]
    rows = Rows(frame, goal, inputs, kept, left_out, source, ids, names, owner)
    return rows if public is None else _with_known(path, rows, public)


def _common_target(path: Path, frames: Sequence[Frame], free: Collection[str]) -> str:
    """Return the column that all files seem to have as their target."""
    goal, *others = {find_target([name for name in each if name in free]) for each in frames}
    if others:
        raise ValueError(
            f"{path}: the files end in different columns, {listed([goal, *others])}; target="
            "COLUMN says which one to predict"
        )
    return goal


def _with_known(path: Path, rows: Rows, public: Public) -> Rows:
    """Return the rows with a preparation by public knowledge, for which none of them is read."""
    columns = [str(name) for name in rows.frame]
    dropped = {name: why for name, why in rows.left_out.items() if name in columns}
    known = public.prepares(path, columns, rows.inputs, dropped)
    public.check(path, known, rows.frame)
    # Their number is no public knowledge, and the preparation is stored.
    _say_left_out(path, {k: v for k, v in rows.left_out.items() if k not in dropped})
    return rows._replace(known=known, inputs=[column.name for column in known.columns])


def read_test(path: Path, rows: Rows, reading: dict[str, Any]) -> tuple[Frame, IntArray | None]:
    """Return the test examples, whose columns are the same, and the client of each.

    A file names clients by the same column, a folder by its files. Rows of others have the number
    after the last client; None stands where nobody is named.
    """
    files = _files(path)
    texts = [*(() if rows.known is None else rows.known.texts), rows.client or ""]
    named: dict[str, Any] = {"target": rows.target, "client": rows.client, "keep": rows.kept}
    frames = [read_frame(file, **reading, texts=texts, **named) for file in files]
    frame = _joined(files, frames)
    for name in (rows.target, *rows.inputs):
        if name not in frame:
            near = did_you_mean(name, map(str, frame.columns))
            raise ValueError(f"{path}: there is no column {name}{near}, which the examples have")
    owners = _owners_of_tests(path, files, frames, frame, rows)
    known = frame[rows.target].notna().to_numpy()
    if not known.all():
        lost = {f"{(~known).sum()} rows of {path.name}": f"no {rows.target}"}
        rows.left_out.update(lost)
        if rows.known is not None:
            _say_left_out(path, lost)
    return frame[known], None if owners is None else owners[known]


def _say_left_out(path: Path, rows: Mapping[str, str]) -> None:
    for what, why in rows.items():
        log.warning("%s: left out: %s (%s)", path, what, why)


def _owners_of_tests(
    path: Path, files: list[Path], frames: list[Frame], frame: Frame, rows: Rows
) -> IntArray | None:
    import pandas as pd

    if rows.client in frame:
        column = frame[rows.client]
    elif path.is_dir() and rows.client is None and rows.owners is not None:
        names = [_name(file) for file in files]
        column = pd.Series(np.repeat(names, [len(each) for each in frames]))
    else:
        return None
    codes = codes_of(column, rows.names)
    unknown: Column = column[codes < 0]
    others = texts_of(unknown.drop_duplicates().dropna())
    if len(others):
        log.warning(
            "%s: %d rows are of clients without training examples, and test the shared model: %s",
            *(path, (codes < 0).sum(), listed(others)),
        )
    return np.where(codes < 0, len(rows.names), codes) if (codes >= 0).any() else None


def _files(path: Path) -> list[Path]:
    """Return the file, or those in a folder, in the order of their names."""
    if not path.is_dir():
        return [path]
    visible = sorted(each for each in path.iterdir() if not each.name.startswith("."))
    files = [each for each in visible if each.suffix.lower() in SUFFIXES]
    if not files:
        raise ValueError(f"{path}: no tables in the folder; their names end in {listed(SUFFIXES)}")
    parts = [each for each in files if _name(each).lower() in PARTS]
    if parts:
        raise ValueError(
            f"{path}: each file of a folder is a client, and {parts[0].name} is no name of one;"
            " give the files as path=FILE and test=FILE"
        )
    if others := [each.name for each in visible if each not in files]:
        log.warning("%s: not read: %s", path, listed(others))
    return files


def _name(file: Path) -> str:
    """Return the name of a file without its endings."""
    name = file.name
    while Path(name).suffix.lower() in SUFFIXES:
        name = Path(name).stem
    return name


def _joined(files: list[Path], frames: list[Frame]) -> Frame:
    """Return the rows of all files, whose columns have the same names in any order."""
    import pandas as pd
    from pandas.api.types import is_numeric_dtype

    if len(frames) == 1:
        return frames[0]
    first = frames[0]
    for file, frame in zip(files, frames, strict=True):
        for one, other, where in ((first, frame, file), (frame, first, files[0])):
            if missing := [name for name in one.columns if name not in other]:
                near = did_you_mean(missing[0], other.columns)
                raise ValueError(
                    f"{where}: there is no column {missing[0]}{near}, which"
                    f" {(file if other is first else files[0]).name} has; all files need the same"
                    " names, and cells may be empty"
                )
    # Columns whose types differ between files: text if one has text, else numbers.
    alike: dict[str, Any] = {}
    for name in first:
        if len({frame[name].dtype for frame in frames}) > 1:
            numeric = all(is_numeric_dtype(frame[name]) for frame in frames)
            alike[name] = numbers_of if numeric else texts_of
    return pd.concat(
        [frame.assign(**{name: to(frame[name]) for name, to in alike.items()}) for frame in frames],
        ignore_index=True,
    )


def _owners(frame: Frame, client: str) -> tuple[IntArray, tuple[str, ...]]:
    """Return the client of each row, and the names of all; rows without one are a client."""
    import pandas as pd

    ids, values = pd.factorize(frame[client], sort=True)
    names = [*texts_of(pd.Series(values))]
    if (ids < 0).any():
        ids[ids < 0] = len(names)
        names.append(UNNAMED)
    return ids.astype(np.int64), tuple(names)
