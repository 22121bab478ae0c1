"""Decide whether runs of different lengths are comparable.

Some settings follow from the length, such as that of a cosine schedule. A run that is extended
keeps them, and then differs from a fresh run of its new length. Without such settings, the cap on
rounds does not matter to a run that stopped at its goal.
"""

import re
from collections.abc import Mapping, Sequence

from fedlocal.report.runs import FinishedRun, add_settings, read_formulas, read_hydra_yaml
from fedlocal.report.selection.columns import is_unused_privacy_rounds_key
from fedlocal.report.settings import (
    SCHEDULED_FOR,
    STRATEGY,
    Settings,
    format_setting_value,
    get_root_key,
)

LIMIT_KEYS = ("rounds", "steps")
EVALUATE_EVERY = "evaluate.every"
_ROUNDS_FORMULA = "${rounds}"
_REFERS_TO_LENGTH = re.compile(r"\$\{(rounds|steps)}")
# Settings that an extended run computes again, and that do not change its training.
_RECOMPUTED_KEYS = (
    *LIMIT_KEYS, "evaluate", "checkpoint", "goal", "tracking", "callbacks", "name", "spill",
)  # fmt: skip
# Keys that are the number of rounds by default, for folders without Hydra's records.
_DEFAULT_ROUNDS_KEYS = ("rate.rounds", "rate.rate.rounds", "outer_rate.rounds", "privacy.rounds")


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
    stopped = [*filter(_has_stopped_early, runs)]
    if not stopped or len({_get_limits(run.stated) for run in runs}) == 1:
        return runs, []
    complete = {_get_limits(run.stated): run for run in runs if not _has_stopped_early(run)}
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
    intervals = dict.fromkeys(run.get_setting(EVALUATE_EVERY) for run in runs)
    if len(intervals) > 1:
        note += f"; they checked the goal every {' or '.join(intervals)} rounds ({EVALUATE_EVERY})"
    return uncapped, [note]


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


def _has_stopped_early(run: FinishedRun) -> bool:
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
    keys = [*LIMIT_KEYS, *[EVALUATE_EVERY] * (EVALUATE_EVERY not in run.stated)]
    stated = {key: text for key, text in run.stated.items() if key not in keys}
    return add_settings(run, dict.fromkeys(keys, ""))._replace(stated=stated)


def _count_distinct_runs(runs: list[FinishedRun]) -> int:
    settings = ({**run.settings, **run.stated}.items() for run in runs)
    relevant = ((item for item in one if not item[0].startswith("checkpoint.")) for one in settings)
    return len({*map(frozenset, relevant)})
