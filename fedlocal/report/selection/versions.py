"""Keep runs apart whose settings agree, but whose code, data or rules differ."""

from collections.abc import Callable, Mapping, Sequence
from hashlib import sha256
from pathlib import Path

from fedlocal.config.schedule_horizon import BY_STEPS_KEY
from fedlocal.report.runs import FinishedRun, add_settings
from fedlocal.report.selection.groups import group_runs, list_runs, list_settings
from fedlocal.report.selection.lengths import drop_unused_round_limits
from fedlocal.report.settings import CODE, DATA_VERSION, REPEAT, SUPERSEDED_RULES, group_rows
from fedlocal.runs.record.record import ATTRIBUTE_PREFIX, VARIABLE_PREFIX, RunRecord, load_record

type Records = Mapping[Path, RunRecord]


def load_records(runs: Sequence[FinishedRun]) -> Records:
    """Return the record of each run that has one, by its folder."""
    return {run.folder: record for run in runs if (record := load_record(run.folder))}


def mark_code_versions(runs: list[FinishedRun], records: Records) -> list[FinishedRun]:
    """Separate runs that used different versions of the user's code by the added setting `code`.

    Its value comes from the digests, because numbers would change with the order of the runs.
    """
    if not (edited := find_code_versions(records)):
        return runs

    def name_version(run: FinishedRun) -> str:
        if run.folder in records and not any(run.folder in used for used in edited.values()):
            return ""
        # A run that lacks a file joins those of its first version.
        digests = [used.get(run.folder, next(iter(used.values()))) for used in edited.values()]
        return f"v{sha256(repr(sorted(digests)).encode()).hexdigest()[:6]}"

    return [add_settings(run, {CODE: name_version(run)}) for run in runs]


def find_code_versions(records: Records) -> dict[str, dict[Path, str]]:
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


def mark_data_versions(runs: list[FinishedRun]) -> tuple[list[FinishedRun], list[str]]:
    """Number the versions of data that changed under one configuration; also return a note."""
    digests_by_config = dict[str, list[str]]()
    versions = list[int]()
    for run in runs:
        digest = run.summary.get("data_sha256")
        data = run.summary.get("config", {}).get("dataset")
        digests = digests_by_config.setdefault(repr(data), [])
        if digest is not None and digest not in digests:
            digests.append(digest)
        versions.append(digests.index(digest) + 1 if digest else 1)
    if max(versions) == 1:
        return runs, []
    note = (
        f"the data have changed between runs, first for run {runs[versions.index(2)].label}; the"
        f" setting {DATA_VERSION} separates runs on different data"
    )
    pairs = zip(runs, versions, strict=True)
    return [add_settings(run, {DATA_VERSION: str(version)}) for run, version in pairs], [note]


def mark_superseded_rules(
    runs: list[FinishedRun], tuned_keys: Sequence[str]
) -> tuple[list[FinishedRun], list[str]]:
    """Set `superseded_rules` and `rate.by_steps` if a mean or `--best` would mix their values.

    Returns:
        The runs, and the keys that need a column.
    """

    def format_rules(run: FinishedRun) -> str:
        return "+".join(sorted(map(str, run.summary.get(SUPERSEDED_RULES, ())))) or "none"

    def format_schedule(run: FinishedRun) -> str:
        return run.get_setting(BY_STEPS_KEY) or "false"

    if _find_mixed_runs(runs, tuned_keys, format_rules):
        runs = [add_settings(run, {SUPERSEDED_RULES: format_rules(run)}) for run in runs]
    # With equal code, the schedule follows from a tuned key such as H.
    mixed = _find_mixed_runs(runs, tuned_keys, format_schedule)
    if not any(len({run.summary.get("code_sha256") for run in some}) > 1 for some in mixed):
        return runs, []
    return [add_settings(run, {BY_STEPS_KEY: format_schedule(run)}) for run in runs], [BY_STEPS_KEY]


def _find_mixed_runs(
    runs: list[FinishedRun], tuned_keys: Sequence[str], describe: Callable[[FinishedRun], str]
) -> list[list[FinishedRun]]:
    """Return each set of runs that `describe` tells apart, and no setting but the tuned keys."""
    if len({*map(describe, runs)}) < 2:
        return []
    groups = group_runs(drop_unused_round_limits(runs)[0], tuned=tuned_keys)
    keys = [key for key in groups[0].settings if key not in (*tuned_keys, REPEAT)]
    cells = group_rows(list_settings(groups), keys).values()
    found = (list_runs([groups[at] for at in cell]) for cell in cells)
    return [some for some in found if len({*map(describe, some)}) > 1]
