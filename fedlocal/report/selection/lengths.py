"""Decide whether runs of different lengths are comparable.

Some settings follow from the length, such as that of a cosine schedule. A run that is extended
keeps them, and then differs from a fresh run of its new length. Without such settings, the cap on
rounds does not matter to a run that stopped at its goal.
"""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from fedlocal.report.overrides import (
    SCHEDULED_FOR,
    add_setting,
    flatten_to_text,
    format_setting_value,
    get_resolved_value,
    parse_run_overrides,
)
from fedlocal.report.runs import FinishedRun
from fedlocal.report.selection.hydra_records import read_hydra_record
from fedlocal.utils.flat_config import flatten

LENGTH_KEYS = ("rounds", "steps")
EVALUATE_EVERY = "evaluate.every"
_ROUNDS_FORMULA = "${rounds}"
_REFERS_TO_LENGTH = re.compile(r"\$\{(rounds|steps)}")
# Settings that an extended run computes again, and that do not change its training.
_RECOMPUTED_KEYS = (
    *LENGTH_KEYS,
    "evaluate",
    "checkpoint",
    "goal",
    "tracking",
    "callbacks",
    "name",
    "spill",
)
# Keys that are the number of rounds by default, for folders without Hydra's records.
_DEFAULT_ROUNDS_KEYS = ("rate.rounds", "rate.rate.rounds", "outer_rate.rounds", "privacy.rounds")


class OriginalSchedule(NamedTuple):
    """The schedule settings that an extended run kept from its original length.

    Attributes:
        settings: The kept values, by config key.
        length: The original length, such as "2 rounds"; "" if nothing was kept.
    """

    settings: dict[str, str]
    length: str = ""


def separate_by_schedule_length(
    runs: list[FinishedRun], compared: Sequence[str]
) -> tuple[list[FinishedRun], list[str], list[str]]:
    """Keep runs apart whose schedules were made for different lengths.

    Returns:
        The runs, with the setting `scheduled_for` if it differs; the compared keys, where that
        setting replaces a kept one; and notes.
    """
    schedules = [_find_original_schedule(run) for run in runs]
    kept_keys = {key for one in schedules for key in one.settings}
    # Comparing strategies does not imply comparing the schedules inside them.
    prefixes = tuple(f"{key}." for key in compared if key != "strategy")
    lengths = [
        one.length if any(not key.startswith(prefixes) for key in one.settings) else ""
        for one in schedules
    ]
    if len({*lengths}) == 1:
        return runs, [*compared], []
    first = next(at for at, length in enumerate(lengths) if length)
    settings = " ".join(f"{key}={value}" for key, value in schedules[first].settings.items())
    note = (
        f"run {runs[first].label} began with {lengths[first]} and keeps {settings} from that"
        f" length, so its schedule is not that of a fresh run; the setting {SCHEDULED_FOR} keeps"
        " such runs apart. Repeat them in a new folder, or add"
        f" {SCHEDULED_FOR} to --compare"
    )
    marked = [add_setting(run, SCHEDULED_FOR, one) for run, one in zip(runs, lengths, strict=True)]
    return (
        marked,
        [*dict.fromkeys(SCHEDULED_FOR if k in kept_keys else k for k in compared)],
        [note],
    )


def drop_unused_round_limits(runs: list[FinishedRun]) -> tuple[list[FinishedRun], list[str]]:
    """Remove `rounds` and `steps` from the settings if they changed no result.

    That holds if all runs without early stopping have the same length, and the other runs stopped
    within that length. A sweep that repeats the same run under several limits keeps the limits.

    Returns:
        The runs, and notes on whether runs with different limits are compared.
    """
    stopped = [run for run in runs if _has_stopped_at_goal(run)]
    if not stopped or len({_get_length_overrides(run) for run in runs}) == 1:
        return runs, []
    runs_by_limit = {
        _get_length_overrides(run): run for run in runs if not _has_stopped_at_goal(run)
    }
    is_within_limits = all(
        _has_ended_within_limit(run, other) for run in stopped for other in runs_by_limit.values()
    )
    uncapped = [_remove_round_limit(run) for run in runs]
    if (
        len(runs_by_limit) > 1
        or not is_within_limits
        or _count_distinct_configs(uncapped) < _count_distinct_configs(runs)
    ):
        return runs, []
    if keys := [key for run in stopped for key in _find_length_formulas(run)]:
        return runs, [
            "runs that stopped at their goal under different limits on their length are kept"
            f" apart, since {keys[0]} depends on that limit"
        ]
    note = (
        "runs that stopped at their goal are compared, although the limits on their length differ"
    )
    intervals = dict.fromkeys(get_resolved_value(run, EVALUATE_EVERY) for run in runs)
    if len(intervals) > 1:
        note += f"; they checked the goal every {' or '.join(intervals)} rounds ({EVALUATE_EVERY})"
    return uncapped, [note]


def _find_original_schedule(run: FinishedRun) -> OriginalSchedule:
    """Return the settings derived from a run's original length, if its length has changed."""
    original_overrides = read_hydra_record(run.folder, "overrides")
    if original_overrides is not None:
        original_length = _get_length_overrides(
            run._replace(summary={"overrides": original_overrides})
        )
        # An override that refers to another setting is stored with its value.
        if original_length == _get_length_overrides(run) or "${" in str(original_length):
            return OriginalSchedule({})
    rounds = get_resolved_value(run, "rounds")
    settings = {
        key: value
        for key, formula in _find_length_formulas(run).items()
        if (value := get_resolved_value(run, key))
        and (formula != _ROUNDS_FORMULA or value != rounds)
    }
    if not settings or not rounds:
        return OriginalSchedule({})
    config = read_hydra_record(run.folder, "config") or {"rounds": next(iter(settings.values()))}
    unit = "steps" if "steps" in str(config.get("rounds")) else "rounds"
    length = format_setting_value(config.get(unit))
    if length == get_resolved_value(run, unit):
        return OriginalSchedule({})
    return OriginalSchedule(
        settings, f"{length} {unit}" if length.isdecimal() else "the default length"
    )


def _find_length_formulas(run: FinishedRun) -> dict[str, str]:
    """Return {key: interpolation} for the training settings derived from `rounds` or `steps`."""
    formulas = _read_length_formulas(run.folder)
    if formulas is None:
        default_keys = (
            key
            for key in _DEFAULT_ROUNDS_KEYS
            if get_resolved_value(run, key) and key not in parse_run_overrides(run)
        )
        formulas = dict.fromkeys(default_keys, _ROUNDS_FORMULA)
    return {
        key: formula for key, formula in formulas.items() if not is_unused_privacy_rounds(run, key)
    }


def is_unused_privacy_rounds(run: FinishedRun, key: str) -> bool:
    """Return whether a key is `privacy.rounds` in a run without a target epsilon."""
    return key == "privacy.rounds" and not get_resolved_value(run, "privacy.epsilon")


def _read_length_formulas(folder: Path) -> dict[str, str] | None:
    """Read the interpolations of `rounds` or `steps` in Hydra's record; None without a record."""
    if (config := read_hydra_record(folder, "config")) is None:
        return None
    return {
        key: str(value)
        for key, value in flatten(config).items()
        if key.partition(".")[0] not in _RECOMPUTED_KEYS and _REFERS_TO_LENGTH.search(str(value))
    }


def _get_length_overrides(run: FinishedRun) -> tuple[str | None, ...]:
    """Return the run's overrides of (`rounds`, `steps`), each None if it was not given."""
    return tuple(map(parse_run_overrides(run).get, LENGTH_KEYS))


def _has_stopped_at_goal(run: FinishedRun) -> bool:
    """Return whether a run reached its target and ended there, or ran out of patience."""
    if get_resolved_value(run, "goal.stop") == "true" and run.summary.get("rounds_to_target"):
        return not run.diverged
    cap = get_resolved_value(run, "rounds")
    is_early = cap.isdecimal() and len(run.history) < int(cap)
    return is_early and bool(get_resolved_value(run, "goal.patience")) and not run.diverged


def _has_ended_within_limit(run: FinishedRun, other: FinishedRun) -> bool:
    """Return whether a run would have ended in the same round under the cap of another one."""
    key, column = (
        ("rounds", "round") if "rounds" in parse_run_overrides(other) else ("steps", "local_steps")
    )
    cap = get_resolved_value(other, key)
    return cap.isdecimal() and run.history[-1][column] <= int(cap)


def _remove_round_limit(run: FinishedRun) -> FinishedRun:
    """Return a copy of a run without `rounds`, `steps` and the default evaluation interval."""
    config: dict[str, Any] = run.summary.get("config", {})
    config = {key: value for key, value in config.items() if key not in LENGTH_KEYS}
    if EVALUATE_EVERY not in parse_run_overrides(run) and isinstance(config.get("evaluate"), dict):
        config["evaluate"] = config["evaluate"] | {"every": None}
    remaining = [
        f"{key}={value}"
        for key, value in parse_run_overrides(run).items()
        if key not in LENGTH_KEYS
    ]
    changes = {"overrides": remaining} | ({"config": config} if "config" in run.summary else {})
    return run._replace(summary=run.summary | changes)


def _count_distinct_configs(runs: list[FinishedRun]) -> int:
    def serialize_settings(run: FinishedRun) -> str:
        values = flatten_to_text(run.summary.get("config", {})) | parse_run_overrides(run)
        return str(sorted(one for one in values.items() if not one[0].startswith("checkpoint.")))

    return len({*map(serialize_settings, runs)})
