"""Stop a command whose stored runs used other code, or move these runs aside."""

from collections.abc import Iterable
from contextlib import suppress
from itertools import count
from pathlib import Path

from fedlocal.config.errors import ConfigError
from fedlocal.jobs.provenance import has_rounds, list_source_edits, load_origin
from fedlocal.runs.record.modules import list_file_edits
from fedlocal.runs.record.record import (
    STALE_ADVICE,
    drop_accepted_edits,
    join_differences,
    load_record,
)
from fedlocal.utils.files.folder_lock import is_folder_locked
from fedlocal.utils.files.run_layout import METRICS_CSV, ORIGIN, STALE, SUMMARY
from fedlocal.utils.files.writing import uses_differential_privacy
from fedlocal.utils.run_warnings import print_warning


def resolve_stale_runs(folders: Iterable[Path], is_strict: bool, reruns: bool) -> list[Path]:
    """Apply the user's choice to the runs whose files have been edited, and return these runs.

    Args:
        folders: The folders of a command's jobs.
        is_strict: False declares the edits harmless; each job then records them.
        reruns: Whether to move the runs aside, so that their jobs start again.

    Raises:
        ConfigError: There is no choice, or one of the runs is private and unfinished.
    """
    edits = {folder: names for folder in folders if (names := _list_edited_files(folder))}
    if not edits:
        return []
    files = join_differences(sorted({name for names in edits.values() for name in names}))
    private = [one for one in edits if uses_differential_privacy(load_origin(one).config)]
    if unfinished := [one for one in private if not (one / SUMMARY).exists()]:
        raise ConfigError(
            f"{_name_runs(unfinished)} an unfinished private run of other code: {files}. Repeating"
            " its rounds would spend the budget twice; undo the edit, or run in another folder"
        )
    if is_strict and not reruns:
        raise ConfigError(f"{_name_runs([*edits])} a run of other code: {files}; {STALE_ADVICE}")
    if reruns:
        if busy := [*filter(is_folder_locked, edits)]:
            raise ConfigError(f"{_name_runs(busy)} a run that is in use; wait for it")
        for folder in edits:
            print(f"{folder} is computed again; its run is now {_move_aside(folder)}")
        if private:
            print_warning("the epsilon of a private run that is computed again adds to the old one")
    return [*edits]


def _list_edited_files(folder: Path) -> list[str]:
    """Return the files and libraries of a run that have changed, without importing any."""
    # The job reports a damaged file.
    with suppress(ValueError):
        if not (folder / ORIGIN).is_file():
            return []
        origin, record = load_origin(folder), load_record(folder)
        # A private run has spent its budget on a round, also without a checkpoint.
        is_spent = uses_differential_privacy(origin.config) and (folder / METRICS_CSV).is_file()
        if has_rounds(folder) or is_spent:
            edits = list_source_edits(origin, has_record=record is not None)
            edits |= list_file_edits(record.code) if record else {}
            return [*drop_accepted_edits(edits, record)]
    return []


def _name_runs(folders: list[Path]) -> str:
    if len(folders) == 1:
        return f"{folders[0]} holds"
    return f"each of the jobs {', '.join(one.name for one in folders)} in {folders[0].parent} holds"


def _move_aside(folder: Path) -> Path:
    places = (folder.absolute().parent / STALE / f"{folder.absolute().name}-{n}" for n in count(1))
    place = next(one for one in places if not one.exists())
    place.parent.mkdir(exist_ok=True)
    return folder.rename(place)
