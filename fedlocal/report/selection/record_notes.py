"""Notes on runs that a table averages or compares although their code, models or files differ."""

from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from hashlib import sha256
from pathlib import Path

from fedlocal.config.target_lookup import working_directory_on_sys_path
from fedlocal.report.analysis.by_client import list_runs_without_predictions, read_run_predictions
from fedlocal.report.overrides import CODE, add_setting
from fedlocal.report.runs import FinishedRun, Group
from fedlocal.runs.record.comparison import (
    compare_code,
    compare_layers,
    compare_settings,
    drop_accepted_edits,
    join_differences,
)
from fedlocal.runs.record.modules import list_file_edits
from fedlocal.runs.record.record import (
    ARRAY_PREFIX,
    ATTRIBUTE_PREFIX,
    INITIAL_MODEL,
    VARIABLE_PREFIX,
    RunRecord,
    load_record,
)
from fedlocal.utils.plurals import format_count
from fedlocal.utils.run_layout import ORIGIN

_Records = Mapping[Path, RunRecord]
# Number of runs that a note names on each side.
_MAX_LISTED_RUNS = 12
# Endings of the entries that may follow the seed, as arrays may.
_SEED_DEPENDENT_SUFFIXES = "seed", "attack.clients", INITIAL_MODEL


def mark_code_versions(runs: list[FinishedRun]) -> list[FinishedRun]:
    """Separate runs that used different versions of the user's code by the added setting `code`.

    Its value comes from the digests, because numbers would change with the order of the runs.
    """
    records = {run.folder: record for run in runs if (record := load_record(run.folder))}
    if not (edited := _find_code_versions(records)):
        return runs

    def name_version(run: FinishedRun) -> str:
        if run.folder in records and not any(run.folder in used for used in edited.values()):
            return ""
        # A run that lacks a file joins those of its first version.
        digests = [used.get(run.folder, next(iter(used.values()))) for used in edited.values()]
        return f"v{sha256(repr(sorted(digests)).encode()).hexdigest()[:6]}"

    return [add_setting(run, CODE, name_version(run)) for run in runs]


def _find_code_versions(records: _Records) -> dict[str, dict[Path, str]]:
    """Return the digest that each run used, for each file or definition that has several.

    An edit that was declared harmless makes no new version. Values are left out, since they may
    follow the seed.
    """
    # The digests that count as the same, by the name and each of them.
    equal = dict[tuple[str, str], frozenset[str]]()
    for name, *pair in {(*one,) for record in records.values() for one in record.accepted}:
        joined = frozenset(pair).union(*(equal.get((name, one), ()) for one in pair))
        equal |= {(name, one): joined for one in joined}
    used = dict[str, dict[Path, str]]()
    # A committed change of a built-in file is an upgrade.
    edited = {name for record in records.values() for name in record.uncommitted}
    for folder, record in records.items():
        built_ins = {name: record.built_ins[name] for name in edited & record.built_ins.keys()}
        for name, digest in (record.code | built_ins).items():
            if not name.startswith((VARIABLE_PREFIX, ATTRIBUTE_PREFIX)):
                used.setdefault(name, {})[folder] = min(equal.get((name, digest), [digest]))
    return {name: digests for name, digests in used.items() if len({*digests.values()}) > 1}


def list_provenance_mismatch_notes(groups: list[Group]) -> list[str]:
    """Return notes on averaged or compared runs whose recorded code, model or settings differ."""
    runs = [run for group in groups for run in group.runs]
    records = {run.folder: record for run in runs if (record := load_record(run.folder))}
    recorded = [run for run in runs if run.folder in records]
    pooled = _find_mismatches_within_groups(groups, records)
    notes = [
        f"means pool {_format_run_labels(firsts)} with {_format_run_labels(others)}, which differ"
        f" in {_format_differing_item_names(entries, [*firsts, *others], records)}"
        for entries, (firsts, others) in pooled.items()
    ]
    if edited := _find_code_versions(records):
        names = _format_differing_item_names(edited, recorded, records)
        notes.append(f"the runs differ in {names}; the setting {CODE} separates their versions")
    notes += _describe_stale_runs(recorded, records)
    notes += _describe_code_edits_before_resume(recorded, records)
    notes += _list_unrecorded_code_notes(groups, records)
    return [*notes, *_describe_missing_predictions(groups)]


@working_directory_on_sys_path()
def _describe_stale_runs(runs: list[FinishedRun], records: _Records) -> list[str]:
    """Return a note on the runs whose files, as found from the working directory, have changed."""
    list_edits = cache(lambda code: list_file_edits(dict(code)))
    stale, names = list[FinishedRun](), set[str]()
    for run in runs:
        record = records[run.folder]
        if edits := drop_accepted_edits(list_edits((*record.code.items(),)), record):
            stale.append(run)
            names.update(edits)
    if not stale:
        return []
    settings = {one for run in stale for one in run.summary.get("overrides", ())}
    versions = sorted(one for one in settings if one.startswith(f"{CODE}="))
    labels = _format_run_labels(stale) + f" ({', '.join(versions)})" * bool(versions)
    return [
        f"{_format_differing_item_names(sorted(names), stale, records)} has changed since {labels};"
        " resume= with the values of such a run and checkpoint.rerun_stale=true computes it again"
    ]


def _describe_missing_predictions(groups: list[Group]) -> Iterator[str]:
    """Yield a note on runs that lack the predictions which others of their group have."""
    lacking = [
        run
        for group in groups
        if (runs := list_runs_without_predictions(group))
        and any(map(read_run_predictions, group.runs))
        for run in runs
    ]
    if lacking:
        yield (
            f"{_format_run_labels(lacking)} stored no predictions, so the results from predictions,"
            " such as ROC curves, also omit the other seeds and folds of the same settings"
        )


def _find_mismatches_within_groups(
    groups: list[Group], records: _Records
) -> dict[tuple[str, ...], tuple[list[FinishedRun], list[FinishedRun]]]:
    """Find runs that are averaged in one group although their code, model or settings differ.

    `records` has the stored description of each run's code, model and settings, by run folder. Each
    run is compared with the first run of its group that has such a record.

    Returns:
        A dict from the names of what differs, such as source files, to two lists: the runs that
        match their group's first run, and the runs that differ from it in those items.
    """
    pooled = dict[tuple[str, ...], tuple[list[FinishedRun], list[FinishedRun]]]()
    for group in groups:
        runs = [run for run in group.runs if run.folder in records]
        variants = dict[tuple[str, ...], list[FinishedRun]]()
        for run in runs:
            variants.setdefault(_list_provenance_differences(runs[0], run, records), []).append(run)
        for entries in filter(None, variants):
            firsts, others = pooled.setdefault(entries, ([], []))
            firsts += variants[()]
            others += variants[entries]
    return pooled


def _list_provenance_differences(
    reference_run: FinishedRun, other_run: FinishedRun, records: _Records
) -> tuple[str, ...]:
    """Name the recorded code, layers and settings in which two runs differ, apart from seeds."""
    first_record = records[reference_run.folder]
    other_record = records[other_run.folder]
    entries = ["the code of fedlocal"] * (first_record.version != other_record.version)
    layers = compare_layers(first_record, other_record)
    if (reference_run.folder / ORIGIN).exists():
        # Under one configuration, sizes and other values follow the seed or the fold.
        entries += [
            path for path in layers if path in first_record.layers or path in other_record.layers
        ]
        return tuple(entries)
    changes = layers | compare_settings(first_record, other_record)
    code = compare_code(first_record, other_record)
    entries += [name for name in code if name.startswith((VARIABLE_PREFIX, ATTRIBUTE_PREFIX))]
    entries += [key for key, change in changes.items() if not change.startswith(ARRAY_PREFIX)]
    return tuple(
        name for name in entries if not name.lower().rstrip("']").endswith(_SEED_DEPENDENT_SUFFIXES)
    )


def _describe_code_edits_before_resume(runs: list[FinishedRun], records: _Records) -> Iterator[str]:
    """Yield notes on the runs that were resumed after their code had changed."""
    resumed = dict[tuple[str, ...], list[FinishedRun]]()
    for run in runs:
        resumed.setdefault(tuple(records[run.folder].edits), []).append(run)
    for entries in filter(None, resumed):
        changed = _format_differing_item_names(entries, resumed[entries], records)
        yield f"{_format_run_labels(resumed[entries])} resumed after a change of {changed}"


def _list_unrecorded_code_notes(groups: list[Group], records: _Records) -> list[str]:
    """Return a note on groups that average runs of different code, if a run has no record.

    A summary has only one hash of all its code, so the note cannot name the files that differ.
    """
    mixed = [
        group.label
        for group in groups
        if any(run.folder not in records for run in group.runs)
        and len({run.summary.get("code_sha256") for run in group.runs}) > 1
    ]
    return [f"these are means over runs of different code: {'; '.join(mixed)}"] if mixed else []


def _format_differing_item_names(
    entries: Iterable[str], runs: list[FinishedRun], records: _Records
) -> str:
    """Join the names of the source files, layers or settings in which `runs` differ, for a note.

    If any of the runs uses differential privacy, the names are withheld and only counted.
    """
    if any(records[run.folder].is_private for run in runs):
        return f"{format_count(len([*entries]), 'item')} of a private record"
    return join_differences([*entries])


def _format_run_labels(runs: list[FinishedRun]) -> str:
    """Format the labels of runs for a note, such as "runs 0, 1"; a long list is cut off."""
    labels = ", ".join(run.label for run in runs[:_MAX_LISTED_RUNS])
    more = f" and {len(runs) - _MAX_LISTED_RUNS} more" * (len(runs) > _MAX_LISTED_RUNS)
    return f"{'run' if len(runs) == 1 else 'runs'} {labels}{more}"
