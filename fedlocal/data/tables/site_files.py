"""Find the training, test and validation table of each site in one folder."""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from fedlocal.data.split_names import EVAL_NAME, SPLIT_BY_NAME
from fedlocal.data.tables.columns import format_name_list
from fedlocal.data.tables.sheets import LAYOUTS, SUFFIXES, list_visible_paths, strip_table_suffixes
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Between two words, as in north_test and northTest.
_SEPARATOR = r"(?:[-_. ]+|(?<=[a-z])(?=[A-Z]))"
_LAST_WORD = re.compile(rf"(?:(.+?){_SEPARATOR})?([A-Z]?[a-z]+|[A-Z]+)")
_FIRST_WORD = re.compile(rf"([A-Za-z]+?){_SEPARATOR}(.+)")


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


def warn_of_split_names(folder: Path, files: Sequence[Path]) -> None:
    """Warn if a folder's files are trained on, although they end in the name of a split."""
    words = {file.name: _split_last_word(file)[1].lower() for file in files if file != folder}
    if names := [name for name, word in words.items() if word in (*SPLIT_BY_NAME, EVAL_NAME)]:
        log.warning(
            "%s: these files end in the name of a split, but are trained on as clients: %s; %s",
            folder,
            format_name_list(names),
            LAYOUTS,
        )


def _parse_site_and_split(file: Path, folder: Path) -> tuple[str, str] | None:
    """Return the site and the split that a table's path names, if it names both.

    >>> names = "st_anna_val.csv", "TestNorth.csv.gz", "north/train.csv", "test/north.csv", "a.csv"
    >>> [_parse_site_and_split(Path(name), Path()) for name in names]
    [('st_anna', 'validation'), ('North', 'test'), ('north', 'train'), ('north', 'test'), None]
    """
    stem = strip_table_suffixes(file)
    start, last_word = _split_last_word(file)
    if file.parent != folder:
        readings = [(stem, file.parent.name), (file.parent.name, last_word)]
    elif first := _FIRST_WORD.fullmatch(stem):
        readings = [(start, last_word), (first[2], first[1])]
    else:
        readings = [(start, last_word)]
    places = ((site, SPLIT_BY_NAME.get(word.lower())) for site, word in readings)
    return next(((site, split) for site, split in places if site and split), None)


def _split_last_word(file: Path) -> tuple[str, str]:
    """Return a table's name before its last word, and that word; "" for what it lacks."""
    found = _LAST_WORD.fullmatch(strip_table_suffixes(file))
    return (found[1] or "", found[2]) if found else ("", "")


def _list_entries(path: Path) -> list[Path]:
    return list_visible_paths(path) if path.is_dir() else [path]


def _is_table(path: Path) -> bool:
    return path.suffix.lower() in SUFFIXES
