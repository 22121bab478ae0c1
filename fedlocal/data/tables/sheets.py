"""Find and concatenate the files of a table: one file, or a folder with one per client."""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from fedlocal.data.split_names import SPLIT_BY_NAME, parse_split_name
from fedlocal.data.tables.columns import (
    BadCell,
    Frame,
    column_to_floats,
    column_to_strings,
    format_name_list,
    with_columns,
)
from fedlocal.data.tables.files.cells import (
    clean_text,
    merge_fullwidth_spellings,
    parse_text_column,
)
from fedlocal.data.tables.files.frames import Sheet
from fedlocal.data.tables.units import estimate_p10_p90, resolve_unit
from fedlocal.utils.checks import did_you_mean
from fedlocal.utils.deviations import refuse_deviation
from fedlocal.utils.machine.systems import quote_argument, sort_paths
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

SUFFIXES = (".csv", ".tsv", ".txt", ".data", ".arff", ".gz", ".xlsx", ".parquet")
LAYOUTS = (
    "a folder has SITE.csv for each client, or SITE_train.csv and SITE_test.csv, or SITE/train.csv"
    " and SITE/test.csv, each with an optional table named val"
)


def _list_visible_paths(folder: Path) -> list[Path]:
    """Return a folder's entries, sorted by name, without hidden ones and Excel's lock files."""
    return sort_paths(each for each in folder.iterdir() if not each.name.startswith((".", "~$")))


def list_table_files(path: Path) -> list[Path]:
    """Return the table files in a folder, sorted by name; or [path] if it is not a folder."""
    if not path.is_dir():
        return [path]
    visible = _list_visible_paths(path)
    files = [*filter(_is_table, visible)]
    if not files:
        raise ValueError(
            f"{path}: no tables in the folder; their names end in {format_name_list(SUFFIXES)};"
            f" {LAYOUTS}"
        )
    if ignored := [each.name for each in visible if each not in files]:
        log.warning("%s: not read: %s", path, format_name_list(ignored))
    return files


def strip_table_suffixes(file: Path) -> str:
    """Return a file's name without its table suffixes: "bern" for bern.csv.gz."""
    name = file.name
    while Path(name).suffix.lower() in SUFFIXES:
        name = Path(name).stem
    return name


def tag_same_name_files_as_one_client(sheets: Sequence[Sheet]) -> list[Sheet]:
    """Mark files with the same base name, such as bern.csv and bern.xlsx, as one client's data."""
    names = merge_fullwidth_spellings(
        [clean_text(strip_table_suffixes(sheet.path)) for sheet in sheets]
    )
    counts = Counter(names)
    if shared := [name for name, count in counts.items() if count > 1]:
        folder = sheets[0].path.parent
        log.warning(
            "%s: files with the same name are one client: %s", folder, format_name_list(shared)
        )
    return [
        tag_sheet_with_client(sheet, name if counts[name] > 1 else None)
        for sheet, name in zip(sheets, names, strict=True)
    ]


def tag_sheet_with_client(sheet: Sheet, client_name: str | None) -> Sheet:
    """Mark a parsed file as a client's, if one is named; an unmarked file is its own client."""
    if client_name is None:
        return sheet
    return sheet._replace(layout={**sheet.layout, "owner": client_name})


def map_files_to_clients(sheets: Sequence[Sheet]) -> tuple[list[int], tuple[str, ...]]:
    """Return the client index of each parsed file of a folder, and the names of the clients."""
    keys = [sheet.layout.get("owner", sheet.path) for sheet in sheets]
    index = {key: place for place, key in enumerate(dict.fromkeys(keys))}
    names = (strip_table_suffixes(key) if isinstance(key, Path) else key for key in index)
    return [index[key] for key in keys], tuple(names)


def check_required_columns(
    sheets: Sequence[Sheet], needed: Collection[str], needed_by: str = ""
) -> None:
    """Raise ValueError if a file lacks one of the `needed` columns.

    `needed_by` completes the message "there is no column X, which ...".
    """
    for sheet in sheets:
        present = {*sheet.frame.columns}
        for name in [name for name in needed if name not in present]:
            holder = next((each.path.name for each in sheets if name in each.frame), "")
            why = needed_by or (
                f"{holder} has; all files need the same names, and cells may be empty; or leave it"
                f" out: {quote_argument(f'dataset.drop=[{name}]')}"
            )
            suggestion = did_you_mean(name, present)
            raise ValueError(f"{sheet.path}: there is no column {name}{suggestion}, which {why}")


def resolve_column_units(sheets: Sequence[Sheet], columns: Collection[str]) -> dict[str, str]:
    """Return {column: unit} for those `columns` whose unit is stated in at least one file.

    A file that states no unit is assumed to use that of the other files, with a warning.

    Raises:
        ValueError: Two files state different units for a column. Also raised if one file states
            none and its values do not overlap with those of the file that does.
    """
    units = dict[str, str]()
    stated = {name for sheet in sheets for name in sheet.units}
    for name in [name for name in columns if name in stated]:
        cells = {str(sheet.path): (sheet, sheet.frame[name]) for sheet in sheets}
        cells = {
            k: each for k, each in cells.items() if each[1].dtype.kind in "if" and each[1].count()
        }
        unit_by_file = {file: sheet.units.get(name, "") for file, (sheet, _) in cells.items()}
        units[name] = resolve_unit(
            name,
            unit_by_file,
            lambda k, of=cells: estimate_p10_p90(column_to_floats(of[k][1])),
        )
        if units[name] and (unitless := [file for file, unit in unit_by_file.items() if not unit]):
            log.warning(
                "%s: %s has no unit, and is assumed to be in %s",
                format_name_list(unitless),
                name,
                units[name],
            )
    return {name: unit for name, unit in units.items() if unit}


def describe_duplicate_files(sheets: Sequence[Sheet]) -> list[str]:
    """Return a warning for each file that has the same table as an earlier file."""
    seen = dict[str, Sheet]()
    lines = []
    for sheet in sheets if len(sheets) > 1 else ():
        first = seen.setdefault(repr([len(sheet.frame), sheet.frame.iloc[:1, :20].values]), sheet)
        if first is not sheet and first.frame.equals(sheet.frame):
            lines.append(f"{sheet.path} has the same rows as {first.path}")
    return lines


def concatenate_sheets(sheets: Sequence[Sheet]) -> Frame:
    """Return the rows of all files, in the columns that all of them have."""
    import pandas as pd

    frames = [sheet.frame for sheet in sheets]
    if len(frames) == 1:
        return frames[0]
    # Columns whose types differ between files: text if one has text, else numbers.
    kinds = pd.concat([frame.dtypes for frame in frames], axis=1, join="inner")
    converters: dict[str, Any] = {
        name: column_to_floats if all(kind.kind in "bif" for kind in dtypes) else column_to_strings
        for name, *dtypes in kinds.itertuples()
        if len({*dtypes}) > 1
    }
    frames = [
        with_columns(each, {n: convert(each[n]) for n, convert in converters.items()})
        for each in frames
    ]
    return pd.concat(frames, ignore_index=True, join="inner")


@contextmanager
def add_location_to_cell_errors(sheets: Sequence[Sheet]) -> Iterator[None]:
    """Re-raise a `BadCell` error from the block as a ValueError that names the file and line.

    The error's row number must refer to the concatenated rows of all `sheets`.
    """
    try:
        yield
    except BadCell as error:
        row = error.row
        for sheet in sheets:
            if row < len(sheet.frame):
                raise ValueError(f"{sheet.path}, line {sheet.find_line(row)}: {error}") from error
            row -= len(sheet.frame)
        raise


def frame_to_sheet(frame: Frame, numeric_columns: Collection[str]) -> Sheet:
    """Wrap a user's data frame as a `Sheet`, parsing cells like "5 kg" in `numeric_columns`."""
    frame = frame.rename(columns=str)
    wanted = {name.casefold() for name in numeric_columns}
    texts = [name for name, kind in frame.dtypes.items() if kind.kind == "O"]
    parsed = {
        name: parse_text_column(frame[name], ".") for name in texts if name.casefold() in wanted
    }
    units = {name: unit for name, (_, unit) in parsed.items() if unit}
    frame = with_columns(frame, {name: parsed[name][0] for name in units})
    return Sheet(
        Path("the given rows"), frame, "", units, {}, {"decimal": "."}, lambda row: row + 1
    )


class SiteFiles(NamedTuple):
    """The files of each split, each with the name of its site."""

    train: dict[Path, str]
    test: dict[Path, str]
    validation: dict[Path, str]


def find_site_files(folder: Path) -> SiteFiles | None:
    """Return the tables of a folder by split; None unless a site has a table for two splits.

    Raises:
        ValueError: Only some tables name their split, or a site has two tables for one.
    """
    entries = _list_visible_paths(folder) if folder.is_dir() else []
    if not any(map(_is_table, entries)):
        contents = (_list_visible_paths(one) if one.is_dir() else [one] for one in entries)
        entries = [file for files in contents for file in files]
    places = {file: _parse_site_and_split(file, folder) for file in filter(_is_table, entries)}
    named = {file: place for file, place in places.items() if place is not None}
    trained = {site for site, split in named.values() if split == "train"}
    if not any(site in trained and split != "train" for site, split in named.values()):
        return None
    first_files = {place: file for file, place in reversed(named.items())}
    for file, place in places.items():
        if place is None:
            problem = "does not name a site and a split, as the other tables do"
        elif first_files[place] != file:
            problem = f"has the same site and split as {first_files[place]}"
        elif place[1] == "validation" and place[0] not in trained:
            problem = "belongs to a site without a training table"
        else:
            continue
        raise ValueError(f"{file} {problem}; {LAYOUTS}")
    if ignored := [str(one.relative_to(folder)) for one in entries if one not in places]:
        log.warning("%s: not read: %s", folder, format_name_list(ignored))
    # The order of a folder with the files SITE.csv.
    ordered = sorted(named.items(), key=lambda one: one[1][0] + one[0].suffix)
    by_split = [
        {file: site for file, (site, split) in ordered if split == name}
        for name in SiteFiles._fields
    ]
    return SiteFiles(*by_split)


def refuse_held_out_clients(folder: Path, files: Sequence[Path]) -> None:
    """Refuse to train on a folder's files as clients if their names may mark held-out sets."""
    names = {file.name: parse_split_name(strip_table_suffixes(file)) for file in files}
    held_out = [file for file, name in names.items() if name.split not in ("", "train")]
    if held_out and folder.is_dir():
        refuse_deviation(
            "split_names",
            f"{folder}: each file is a client, so {format_name_list(held_out)} would be trained on;"
            f" give single files as dataset.path and dataset.test. Otherwise {LAYOUTS}",
        )


def _parse_site_and_split(file: Path, folder: Path) -> tuple[str, str] | None:
    """Return the site and the split that a table's path names, if it names both.

    >>> names = "st_anna_val.csv", "TestNorth.csv.gz", "north/train.csv", "test/north.csv", "a.csv"
    >>> [_parse_site_and_split(Path(name), Path()) for name in names]
    [('st_anna', 'validation'), ('North', 'test'), ('north', 'train'), ('north', 'test'), None]
    """
    stem = strip_table_suffixes(file)
    name = parse_split_name(stem)
    if file.parent == folder:
        return (name.owner, name.split) if name.owner and name.split else None
    if split := SPLIT_BY_NAME.get(file.parent.name.lower()):
        return stem, split
    return (file.parent.name, name.split) if name.split else None


def _is_table(path: Path) -> bool:
    return path.suffix.lower() in SUFFIXES
