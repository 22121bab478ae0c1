"""Compare two records, and decide whether a stored run may continue."""

from collections.abc import Collection, Mapping
from dataclasses import replace
from pathlib import Path

from fedlocal.runs.record.record import CLASS, RunRecord
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Number of differences that a message lists.
_SHOWN = 8
_NO_LAYER = {CLASS: "none"}


def compare_settings(before: RunRecord, now: RunRecord) -> dict[str, str]:
    """Return `old -> new` for each setting that differs; another version may have other keys."""
    return _compare_common_keys(before.settings, now.settings)


def compare_layers(before: RunRecord, now: RunRecord) -> dict[str, str]:
    """Return `old -> new` for each layer, or setting of a layer, that differs.

    An attribute that only one side has is a cache, or the result of an edit that `code` shows.
    """
    changes = dict[str, str]()
    for path in before.layers | now.layers:
        old = before.layers.get(path, _NO_LAYER)
        new = now.layers.get(path, _NO_LAYER)
        for key, change in _compare_common_keys(old, new).items():
            changes[path if key == CLASS else f"{path}.{key}"] = change
    return changes


def compare_code(before: RunRecord, now: RunRecord) -> list[str]:
    """Return the entries of the user's code that were edited, added or removed."""
    return [name for name in before.code | now.code if before.code.get(name) != now.code.get(name)]


def _compare_common_keys(before: Mapping[str, str], now: Mapping[str, str]) -> dict[str, str]:
    """Return `old -> new` for each key that both mappings have with different values."""
    return {key: f"{old} -> {now[key]}" for key, old in before.items() if now.get(key, old) != old}


def format_changes(changes: Mapping[str, str]) -> str:
    """Format changes as one line of "key: change" items; a long list is truncated."""
    return join_differences([f"{key}: {change}" for key, change in changes.items()])


def join_differences(lines: Collection[str]) -> str:
    """Join differences with semicolons; a long list is truncated with "and N more"."""
    more = [f"and {len(lines) - _SHOWN} more"] if len(lines) > _SHOWN else []
    return "; ".join([*lines][:_SHOWN] + more)


def explain_refusal(before: RunRecord, now: RunRecord, computes: bool = True) -> str:
    """Return why changed layers or user code forbid resuming a stored run; "" if they do not.

    Args:
        before: Record of the stored run.
        now: Record of the run that would use it.
        computes: Whether that run may compute further rounds.
    """
    if (layers := compare_layers(before, now)) and _has_same_libraries(before, now):
        data = ", and the data differ" if before.data != now.data else ""
        return (
            f"holds another run, with other layers: {format_changes(layers)}{data}; use the same"
            " model as before, or another folder"
        )
    settings = compare_settings(before, now)
    # Without an edit, the values of one command differ only by the rounding of two processors.
    edited = _compare_common_keys(before.code, now.code)
    if edited and settings and before.version == now.version:
        return (
            f"holds another run: {format_changes(settings)}, after a change of"
            f" {join_differences(edited)}; undo that change, or use another folder"
        )
    if computes and before.is_private and (changes := [*compare_code(before, now), *layers]):
        return (
            f"holds a private run of other code: {join_differences(changes)}. Repeating a round"
            " with the same noise would reveal the clients' data; undo the change, or run again"
            " in another folder with another seed"
        )
    return ""


def _has_same_libraries(before: RunRecord, now: RunRecord) -> bool:
    """Return whether the libraries that define the layers have the same versions in both records.

    If not, an upgrade may have restructured the layers of the same model.
    """
    return not _compare_common_keys(before.libraries, now.libraries)


def accept_changes(folder: Path, before: RunRecord, now: RunRecord, done: int) -> RunRecord:
    """Warn that a run resumes with changed code, layers or settings.

    Returns the current record, whose `edits` hold the first round after each change.
    """
    changes = [*compare_code(before, now), *compare_layers(before, now)]
    if before.version != now.version:
        changes += compare_settings(before, now)
    if changes:
        log.warning(
            "%s is resumed with changes from round %d on: %s; if they affect the results, run"
            " again in a new folder",
            folder,
            done + 1,
            join_differences(changes),
        )
    return replace(now, edits=dict.fromkeys(changes, done + 1) | before.edits)


def warn_of_reuse(folder: Path, before: RunRecord, now: RunRecord) -> None:
    """Warn if a finished run's results are reused although code, model, settings or data differ."""
    changes = [*compare_code(before, now), *compare_layers(before, now)]
    changes += compare_settings(before, now)
    if before.data != now.data:
        changes.append("the data or their partition")
    if changes:
        log.warning(
            "%s is finished and keeps its results despite changes: %s; if they affect the results,"
            " run again in a new folder",
            folder,
            join_differences(changes),
        )
