"""Find the training, test and validation table of each site in one folder."""

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from fedlocal.data.split_names import SPLIT_BY_NAME, parse_split_name
from fedlocal.data.tables.columns import format_name_list
from fedlocal.data.tables.sheets import LAYOUTS, SUFFIXES, list_visible_paths, strip_table_suffixes
from fedlocal.utils.deviations import refuse_deviation
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)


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
    entries = list_visible_paths(folder) if folder.is_dir() else []
    if not any(map(_is_table, entries)):
        entries = [file for one in entries for file in _list_entries(one)]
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


def _list_entries(path: Path) -> list[Path]:
    return list_visible_paths(path) if path.is_dir() else [path]


def _is_table(path: Path) -> bool:
    return path.suffix.lower() in SUFFIXES
