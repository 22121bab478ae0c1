"""Keep runs apart whose settings agree, but whose lengths, code, data or rules differ.

Some settings follow from the length, such as that of a cosine schedule. A run that is extended
keeps them, and then differs from a fresh run of its new length. Without such settings, the cap on
rounds does not matter to a run that stopped at its goal.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from hashlib import sha256
from pathlib import Path

from fedlocal.report.planned import Plans
from fedlocal.report.project import find_root
from fedlocal.report.runs import (
    FinishedRun,
    add_settings,
    add_to_summary,
    read_formulas,
    read_hydra_yaml,
)
from fedlocal.report.selection.columns import is_unused_privacy_rounds_key
from fedlocal.report.selection.groups import (
    Caveat,
    add_caveat,
    group_runs,
    list_runs,
    list_settings,
)
from fedlocal.report.settings import (
    CODE,
    DATA_VERSION,
    REPEAT,
    SCHEDULED_FOR,
    STRATEGY,
    SUPERSEDED_RULES,
    Settings,
    format_setting_value,
    get_root_key,
    group_rows,
)
from fedlocal.runs.record.modules import list_file_edits
from fedlocal.runs.record.record import (
    ATTRIBUTE_PREFIX,
    VARIABLE_PREFIX,
    RunRecord,
    drop_accepted_edits,
    load_record,
)
from fedlocal.settings.known_keys import BY_STEPS_KEY, INTERVAL_KEY
from fedlocal.settings.user_modules import working_directory_on_sys_path

type Records = Mapping[Path, RunRecord]

# The entry of a summary that lists the files which have changed since a stale run.
EDITED_FILES = "edited files"
LIMIT_KEYS = ("rounds", "steps")
_ROUNDS_FORMULA = "${rounds}"
_REFERS_TO_LENGTH = re.compile(r"\$\{(rounds|steps)}")
# Settings that an extended run computes again, and that do not change its training.
_RECOMPUTED_KEYS = (
    *LIMIT_KEYS, "evaluate", "checkpoint", "goal", "tracking", "callbacks", "name", "spill",
)  # fmt: skip
# Keys that are the number of rounds by default, for folders without Hydra's records.
_DEFAULT_ROUNDS_KEYS = ("rate.rounds", "rate.rate.rounds", "outer_rate.rounds", "privacy.rounds")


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


@working_directory_on_sys_path()
def mark_stale_runs(runs: list[FinishedRun], records: Records, plans: Plans) -> list[FinishedRun]:
    """Mark the runs whose files have changed, and list these files in their summaries.

    The files are those of a sweep's project, or else those that the working directory gives.
    """
    roots = {
        folder: find_root(folder, plan.project) or Path(plan.project.root)
        for folder, plan in plans.items()
    }
    list_edits = cache(lambda code, root: list_file_edits(dict(code), root))

    def mark(run: FinishedRun) -> FinishedRun:
        if (record := records.get(run.folder)) is None:
            return run
        edits = list_edits((*record.code.items(),), roots.get(run.folder.parent))
        if not (names := [*drop_accepted_edits(edits, record)]):
            return run
        return add_caveat(add_to_summary(run, {EDITED_FILES: names}), Caveat.STALE)

    return [*map(mark, runs)]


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


def mark_original_lengths(
    runs: list[FinishedRun], compared_keys: Sequence[str]
) -> tuple[list[FinishedRun], list[str], list[str]]:
    """Add the setting `scheduled_for` to extended runs that keep the schedule of another length.

    Returns:
        The runs; the keys of `--compare`, with `scheduled_for` in place of a kept key; and notes.
    """
    schedules = [*map(_find_original_schedule, runs)]
    # Comparing strategies does not imply comparing the schedules inside them.
    prefixes = tuple(f"{key}." for key in compared_keys if key != STRATEGY)
    is_affected = [any(not key.startswith(prefixes) for key in kept) for kept, _ in schedules]
    lengths = [one[1] if hit else "" for one, hit in zip(schedules, is_affected, strict=True)]
    if len({*lengths}) == 1:
        return runs, [*compared_keys], []
    first = next(at for at, length in enumerate(lengths) if length)
    settings = " ".join(f"{key}={value}" for key, value in schedules[first][0].items())
    note = (
        f"run {runs[first].label} began with {lengths[first]} and keeps {settings} from that"
        f" length, so its schedule is not that of a fresh run; the setting {SCHEDULED_FOR} keeps"
        f" such runs apart. Repeat them in a new folder, or add {SCHEDULED_FOR} to --compare"
    )
    marked = [add_settings(run, {SCHEDULED_FOR: x}) for run, x in zip(runs, lengths, strict=True)]
    kept_keys = {key for kept, _ in schedules for key in kept}
    compared = dict.fromkeys(SCHEDULED_FOR if key in kept_keys else key for key in compared_keys)
    return marked, [*compared], [note]


def drop_unused_round_limits(runs: list[FinishedRun]) -> tuple[list[FinishedRun], list[str]]:
    """Remove the limits `rounds` and `steps` from the runs' settings if they changed no result.

    Runs that stopped early under different limits can then be compared. This requires that all runs
    without an early stop have the same limit, that the others stopped within it, and that no
    schedule depends on the limit. A sweep that repeats one run under several limits keeps them.

    Returns:
        The runs, and notes on whether runs with different limits are compared.
    """
    stopped = [*filter(has_stopped_early, runs)]
    if not stopped or len({_get_limits(run.stated) for run in runs}) == 1:
        return runs, []
    complete = {_get_limits(run.stated): run for run in runs if not has_stopped_early(run)}
    uncapped = [*map(_remove_limits, runs)]
    is_within = all(_has_ended_within_limit(x, one) for x in stopped for one in complete.values())
    merges_runs = _count_distinct_runs(uncapped) < _count_distinct_runs(runs)
    if len(complete) > 1 or not is_within or merges_runs:
        return runs, []
    if keys := [key for run in stopped for key in _find_length_formulas(run)]:
        return runs, [
            "runs that stopped at their goal under different limits on their length are kept"
            f" apart, since {keys[0]} depends on that limit"
        ]
    note = (
        "runs that stopped at their goal are compared, although the limits on their length differ"
    )
    intervals = dict.fromkeys(run.get_setting(INTERVAL_KEY) for run in runs)
    if len(intervals) > 1:
        note += f"; they checked the goal every {' or '.join(intervals)} rounds ({INTERVAL_KEY})"
    return uncapped, [note]


def find_scheduled_length(run: FinishedRun) -> str | None:
    """Return the length that a run's schedule was made for; None if no setting follows a length.

    The text is "" for the run's own length, and for example "2 rounds" if the run was extended.
    """
    return _find_original_schedule(run)[1] if _find_length_formulas(run) else None


def _find_original_schedule(run: FinishedRun) -> tuple[Settings, str]:
    """Return the settings that a run kept at another length, and a text such as "2 rounds"."""
    if (overrides := read_hydra_yaml(run.folder, "overrides")) is not None:
        original = _get_limits(dict(one.lstrip("+").partition("=")[::2] for one in overrides))
        # An override that refers to another setting is stored with its value.
        if original == _get_limits(run.stated) or "${" in str(original):
            return {}, ""
    rounds = run.get_setting("rounds")
    kept = {
        key: value
        for key, formula in _find_length_formulas(run).items()
        if (value := run.get_setting(key)) and (formula != _ROUNDS_FORMULA or value != rounds)
    }
    if not kept or not rounds:
        return {}, ""
    config = read_hydra_yaml(run.folder, "config") or {"rounds": next(iter(kept.values()))}
    unit = "steps" if "steps" in str(config.get("rounds")) else "rounds"
    if (length := format_setting_value(config.get(unit))) == run.get_setting(unit):
        return {}, ""
    return kept, f"{length} {unit}" if length.isdecimal() else "the default length"


def _find_length_formulas(run: FinishedRun) -> Settings:
    """Return the formulas of the training settings that refer to `rounds` or `steps`."""
    if (formulas := read_formulas(run)) is None:
        keys = (key for key in _DEFAULT_ROUNDS_KEYS if run.get_setting(key))
        formulas = {key: _ROUNDS_FORMULA for key in keys if key not in run.stated}
    return {
        key: formula
        for key, formula in formulas.items()
        if _REFERS_TO_LENGTH.search(formula)
        and get_root_key(key) not in _RECOMPUTED_KEYS
        and not is_unused_privacy_rounds_key(run, key)
    }


def _get_limits(stated: Mapping[str, str]) -> tuple[str | None, ...]:
    return tuple(map(stated.get, LIMIT_KEYS))


def has_stopped_early(run: FinishedRun) -> bool:
    """Return whether a run met its target or ran out of patience."""
    if run.get_setting("goal.stop") == "true" and run.summary.get("rounds_to_target"):
        return not run.diverged
    cap = run.get_setting("rounds")
    is_early = cap.isdecimal() and len(run.history) < int(cap)
    return is_early and bool(run.get_setting("goal.patience")) and not run.diverged


def _has_ended_within_limit(run: FinishedRun, reference: FinishedRun) -> bool:
    key, column = ("rounds", "round") if "rounds" in reference.stated else ("steps", "local_steps")
    cap = reference.get_setting(key)
    return cap.isdecimal() and run.history[-1][column] <= int(cap)


def _remove_limits(run: FinishedRun) -> FinishedRun:
    # The default of evaluate.every depends on the length.
    keys = [*LIMIT_KEYS, *[INTERVAL_KEY] * (INTERVAL_KEY not in run.stated)]
    stated = {key: text for key, text in run.stated.items() if key not in keys}
    return add_settings(run, dict.fromkeys(keys, ""))._replace(stated=stated)


def _count_distinct_runs(runs: list[FinishedRun]) -> int:
    settings = ({**run.settings, **run.stated}.items() for run in runs)
    relevant = ((item for item in one if not item[0].startswith("checkpoint.")) for one in settings)
    return len({*map(frozenset, relevant)})
