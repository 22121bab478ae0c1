"""Compare two records, and decide whether a stored run may continue."""

from collections.abc import Collection, Mapping
from dataclasses import replace
from pathlib import Path

from fedlocal.runs.record.record import CLASS_KEY, MODEL_CONSTANTS, RunRecord
from fedlocal.utils.run_warnings import get_logger

log = get_logger(__name__)

# Number of differences that a message lists.
_MAX_DIFFERENCES = 8
_NO_LAYER = {CLASS_KEY: "none"}


def compare_settings(stored: RunRecord, current: RunRecord) -> dict[str, str]:
    """Return a text "old -> new" for each setting that differs between two runs, by key.

    Settings that only one record has are ignored, since fedlocal versions differ in their keys.
    """
    changes = _compare_common_keys(stored.settings, current.settings)
    changes.pop(MODEL_CONSTANTS, None)
    return changes


def compare_layers(stored: RunRecord, current: RunRecord) -> dict[str, str]:
    """Return a text "old -> new" for each model layer or layer setting that differs, by path.

    A layer attribute that only one record has is ignored: it is a cache, or it comes from a code
    edit, which `compare_code` reports.
    """
    changes = dict[str, str]()
    for path in stored.layers | current.layers:
        old = stored.layers.get(path, _NO_LAYER)
        new = current.layers.get(path, _NO_LAYER)
        for key, change in _compare_common_keys(old, new).items():
            changes[path if key == CLASS_KEY else f"{path}.{key}"] = change
    return changes


def compare_code(stored: RunRecord, current: RunRecord) -> list[str]:
    """Name the user's files, functions and variables that differ between two runs."""
    return [
        name
        for name in stored.code | current.code
        if stored.code.get(name) != current.code.get(name)
    ]


def _compare_common_keys(stored: Mapping[str, str], current: Mapping[str, str]) -> dict[str, str]:
    """Return `old -> new` for each key that both mappings have with different values."""
    return {
        key: f"{old} -> {current[key]}"
        for key, old in stored.items()
        if current.get(key, old) != old
    }


def format_changes(changes: Mapping[str, str]) -> str:
    """Format changes as one line of "key: change" items; a long list is truncated."""
    return join_differences([f"{key}: {change}" for key, change in changes.items()])


def join_differences(lines: Collection[str]) -> str:
    """Join differences with semicolons; a long list is truncated with "and N more"."""
    more = [f"and {len(lines) - _MAX_DIFFERENCES} more"] if len(lines) > _MAX_DIFFERENCES else []
    return "; ".join([*lines][:_MAX_DIFFERENCES] + more)


def explain_resume_refusal(
    stored: RunRecord,
    current: RunRecord,
    has_rounds_left: bool = True,
    strict: bool = True,
    lenient_option: str = "checkpoint.strict=false",
) -> str:
    """Return why changed layers or user code forbid resuming a stored run; "" if they do not.

    Args:
        stored: Record of the stored run.
        current: Record of the run that would resume it.
        has_rounds_left: Whether further rounds would be trained. A differentially private run then
            allows no code change at all.
        strict: False accepts other attributes of the same layers, unless the run is private.
        lenient_option: How the user turns `strict` off, for the message.
    """
    layers = compare_layers(stored, current)
    is_private = stored.is_private or current.is_private
    can_accept = not is_private and _get_layer_classes(stored) == _get_layer_classes(current)
    if layers and _has_same_library_versions(stored, current) and (strict or not can_accept):
        advice = f". If these attributes do not affect the model, {lenient_option} only warns"
        data = ", and the data differ" if stored.data != current.data else ""
        return (
            f"holds another run, with other layers: {format_changes(layers)}{data}; use the same"
            f" model as before, or another folder{advice if can_accept and not data else ''}"
        )
    settings = compare_settings(stored, current)
    # Without an edit, the values of one command differ only by the rounding of two processors.
    edited = _compare_common_keys(stored.code, current.code)
    if edited and settings and stored.version == current.version:
        return (
            f"holds another run: {format_changes(settings)}, after a change of"
            f" {join_differences(edited)}; undo that change, or use another folder"
        )
    if (
        has_rounds_left
        and stored.is_private
        and (changes := [*compare_code(stored, current), *layers])
    ):
        return (
            f"holds a private run of other code: {join_differences(changes)}. Repeating a round"
            " with the same noise would reveal the clients' data; undo the change, or run again"
            " in another folder"
        )
    return ""


def _get_layer_classes(record: RunRecord) -> dict[str, str]:
    return {path: settings[CLASS_KEY] for path, settings in record.layers.items()}


def _has_same_library_versions(stored: RunRecord, current: RunRecord) -> bool:
    """Return whether the libraries that define the layers have the same versions in both records.

    If not, an upgrade may have restructured the layers of the same model.
    """
    return not _compare_common_keys(stored.libraries, current.libraries)


def record_resume_changes(
    folder: Path, stored: RunRecord, current: RunRecord, completed_rounds: int
) -> RunRecord:
    """Record and warn of the changes in code, layers or settings with which a run resumes.

    Returns:
        A copy of `current` whose `edits` map each changed item to the first round that it affects.
    """
    changes = [*compare_code(stored, current), *compare_layers(stored, current)]
    if stored.version != current.version:
        changes += compare_settings(stored, current)
    if changes:
        log.warning(
            "%s is resumed with changes from round %d on: %s; if they affect the results, run"
            " again in a new folder",
            folder,
            completed_rounds + 1,
            join_differences(changes),
        )
    return replace(current, edits=dict.fromkeys(changes, completed_rounds + 1) | stored.edits)


def warn_of_outdated_results(folder: Path, stored: RunRecord, current: RunRecord) -> None:
    """Warn if a finished run's results are reused although code, model, settings or data differ."""
    changes = [*compare_code(stored, current), *compare_layers(stored, current)]
    changes += compare_settings(stored, current)
    if stored.data != current.data:
        changes.append("the data or their partition")
    if changes:
        log.warning(
            "%s is finished and keeps its results despite changes: %s; if they affect the results,"
            " run again in a new folder",
            folder,
            join_differences(changes),
        )
