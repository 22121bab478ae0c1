"""Notes on runs that a table averages or compares although their code, models or files differ."""

from collections.abc import Iterable, Iterator, Sequence
from functools import cache

from fedlocal.config.target_lookup import working_directory_on_sys_path
from fedlocal.migrations.rules import RULES
from fedlocal.report.analysis.predictions import list_runs_without_predictions, read_run_predictions
from fedlocal.report.runs import FinishedRun, name_runs
from fedlocal.report.selection.groups import Group, list_runs
from fedlocal.report.selection.versions import Records, find_code_versions, load_records
from fedlocal.report.settings import CODE, SUPERSEDED_RULES
from fedlocal.runs.record.modules import list_file_edits
from fedlocal.runs.record.record import (
    ARRAY_PREFIX,
    ATTRIBUTE_PREFIX,
    INITIAL_MODEL,
    VARIABLE_PREFIX,
    compare_code,
    compare_layers,
    compare_settings,
    drop_accepted_edits,
    join_differences,
)
from fedlocal.utils.files.run_layout import ORIGIN
from fedlocal.utils.text import format_count

# Endings of the entries that may follow the seed, as arrays may.
_SEED_DEPENDENT_SUFFIXES = "seed", "attack.clients", INITIAL_MODEL


def note_superseded_rules(groups: Sequence[Group]) -> Iterator[str]:
    """Yield a note that explains the setting `superseded_rules`, if the groups have it."""
    if SUPERSEDED_RULES in groups[0].settings:
        names = {name for group in groups for name in group.settings[SUPERSEDED_RULES].split("+")}
        causes = "; ".join(f"{name}: {rule.cause}" for name, rule in RULES.items() if name in names)
        yield (
            f"runs that differ in {SUPERSEDED_RULES} are neither averaged nor tuned together"
            f" ({causes})"
        )


def note_provenance(groups: Sequence[Group]) -> Iterator[str]:
    """Yield notes on averaged or compared runs whose recorded code, model or files differ."""
    records = load_records(list_runs(groups))
    recorded = [run for run in list_runs(groups) if run.folder in records]

    def name_items(entries: Iterable[str], runs: list[FinishedRun]) -> str:
        if any(records[run.folder].is_private for run in runs):
            return f"{format_count(len([*entries]), 'item')} of a private record"
        return join_differences([*entries])

    for entries, (firsts, others) in _find_mismatches_within_groups(groups, records).items():
        items = name_items(entries, firsts + others)
        yield f"means pool {name_runs(firsts)} with {name_runs(others)}, which differ in {items}"
    if edited := find_code_versions(records):
        items = name_items(edited, recorded)
        yield f"the runs differ in {items}; the setting {CODE} separates their versions"
    stale, names = _find_stale_runs(recorded, records)
    if stale:
        codes = sorted({run.settings.get(CODE, "") for run in stale} - {""})
        versions = ", ".join(f"{CODE}={code}" for code in codes)
        yield (
            f"{name_items(names, stale)} has changed since {name_runs(stale)}"
            f"{versions and f' ({versions})'}; resume= with the values of such a run and"
            " checkpoint.rerun_stale=true computes it again"
        )
    for edits in filter(None, dict.fromkeys((*records[run.folder].edits,) for run in recorded)):
        resumed = [run for run in recorded if (*records[run.folder].edits,) == edits]
        yield f"{name_runs(resumed)} resumed after a change of {name_items(edits, resumed)}"
    # A summary has only one hash of all its code, so the note cannot name the files that differ.
    if mixed := [
        group.label
        for group in groups
        if any(run.folder not in records for run in group.runs)
        and len({run.summary.get("code_sha256") for run in group.runs}) > 1
    ]:
        yield f"these are means over runs of different code: {'; '.join(mixed)}"
    predicting = (group for group in groups if any(map(read_run_predictions, group.runs)))
    if lacking := [run for group in predicting for run in list_runs_without_predictions(group)]:
        yield (
            f"{name_runs(lacking)} stored no predictions, so the results from predictions,"
            " such as ROC curves, also omit the other seeds and folds of the same settings"
        )


@working_directory_on_sys_path()
def _find_stale_runs(
    runs: list[FinishedRun], records: Records
) -> tuple[list[FinishedRun], list[str]]:
    """Return the runs whose files, as found from the working directory, differ; and those files."""
    list_edits = cache(lambda code: list_file_edits(dict(code)))
    stale = list[FinishedRun]()
    names = set[str]()
    for run in runs:
        record = records[run.folder]
        if edits := drop_accepted_edits(list_edits((*record.code.items(),)), record):
            stale.append(run)
            names.update(edits)
    return stale, sorted(names)


def _find_mismatches_within_groups(
    groups: Sequence[Group], records: Records
) -> dict[tuple[str, ...], tuple[list[FinishedRun], list[FinishedRun]]]:
    """Map the names of what differs to the runs like their group's first, and to the other runs."""
    pooled = dict[tuple[str, ...], tuple[list[FinishedRun], list[FinishedRun]]]()
    for group in groups:
        runs = [run for run in group.runs if run.folder in records]
        variants = dict[tuple[str, ...], list[FinishedRun]]()
        for run in runs:
            variants.setdefault(_list_differences(runs[0], run, records), []).append(run)
        for entries in filter(None, variants):
            firsts, others = pooled.setdefault(entries, ([], []))
            firsts += variants[()]
            others += variants[entries]
    return pooled


def _list_differences(
    reference: FinishedRun, run: FinishedRun, records: Records
) -> tuple[str, ...]:
    """Name the recorded code, layers and settings in which two runs differ, apart from seeds."""
    first, other = records[reference.folder], records[run.folder]
    entries = ["the code of fedlocal"] * (first.version != other.version)
    layers = compare_layers(first, other)
    if (reference.folder / ORIGIN).exists():
        # Under one configuration, sizes and other values follow the seed or the fold.
        return (*entries, *(x for x in layers if x in first.layers or x in other.layers))
    changes = layers | compare_settings(first, other)
    code = compare_code(first, other)
    entries += [name for name in code if name.startswith((VARIABLE_PREFIX, ATTRIBUTE_PREFIX))]
    entries += [key for key, change in changes.items() if not change.startswith(ARRAY_PREFIX)]
    ends = _SEED_DEPENDENT_SUFFIXES
    return tuple(name for name in entries if not name.lower().rstrip("']").endswith(ends))
