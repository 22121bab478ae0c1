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
    flatten_config_to_strings,
    format_setting_value,
    get_run_setting_text,
    parse_run_overrides,
)
from fedlocal.report.runs import FinishedRun
from fedlocal.report.selection.hydra_records import read_hydra_yaml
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
    """The schedule settings that a run kept from its start when it was resumed for more rounds.

    For example, a cosine learning rate schedule keeps the number of rounds that it started with.

    Attributes:
        settings: The kept values, by config key.
        length: The original length, such as "2 rounds"; "" if nothing was kept.
    """

    settings: dict[str, str]
    length: str = ""


def tag_runs_with_schedule_length(
    runs: list[FinishedRun], compared_keys: Sequence[str]
) -> tuple[list[FinishedRun], list[str], list[str]]:
    """Tag runs that were resumed for more rounds, so that they are not grouped with fresh runs.

    Such a run keeps the schedules of its original length, such as a cosine learning rate decay. It
    gets the setting `scheduled_for` with that length, unless all runs agree in it.

    Returns:
        The tagged runs; the `--compare` keys `compared_keys`, with `scheduled_for` in place of any
        key of such a schedule; and notes for the user.
    """
    schedules = [_find_original_schedule(run) for run in runs]
    kept_keys = {key for one in schedules for key in one.settings}
    # Comparing strategies does not imply comparing the schedules inside them.
    prefixes = tuple(f"{key}." for key in compared_keys if key != "strategy")
    lengths = [
        one.length if any(not key.startswith(prefixes) for key in one.settings) else ""
        for one in schedules
    ]
    if len({*lengths}) == 1:
        return runs, [*compared_keys], []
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
        [*dict.fromkeys(SCHEDULED_FOR if k in kept_keys else k for k in compared_keys)],
        [note],
    )


def drop_unused_round_limits(runs: list[FinishedRun]) -> tuple[list[FinishedRun], list[str]]:
    """Remove the limits `rounds` and `steps` from the runs' settings if they changed no result.

    Runs that stopped early under different limits can then be compared. This requires that all runs
    without an early stop have the same limit, that the others stopped within it, and that no
    schedule depends on the limit. A sweep that repeats one run under several limits keeps them.

    Returns:
        The runs, and notes on whether runs with different limits are compared.
    """
    stopped = [run for run in runs if _has_stopped_early(run)]
    if not stopped or len({_get_rounds_and_steps_overrides(run) for run in runs}) == 1:
        return runs, []
    runs_by_limit = {
        _get_rounds_and_steps_overrides(run): run for run in runs if not _has_stopped_early(run)
    }
    is_within_limits = all(
        _has_ended_within_limit(run, other) for run in stopped for other in runs_by_limit.values()
    )
    uncapped = [_remove_round_and_step_limits(run) for run in runs]
    if (
        len(runs_by_limit) > 1
        or not is_within_limits
        or _count_distinct_configs(uncapped) < _count_distinct_configs(runs)
    ):
        return runs, []
    if keys := [key for run in stopped for key in _find_run_length_interpolations(run)]:
        return runs, [
            "runs that stopped at their goal under different limits on their length are kept"
            f" apart, since {keys[0]} depends on that limit"
        ]
    note = (
        "runs that stopped at their goal are compared, although the limits on their length differ"
    )
    intervals = dict.fromkeys(get_run_setting_text(run, EVALUATE_EVERY) for run in runs)
    if len(intervals) > 1:
        note += f"; they checked the goal every {' or '.join(intervals)} rounds ({EVALUATE_EVERY})"
    return uncapped, [note]


def _find_original_schedule(run: FinishedRun) -> OriginalSchedule:
    """Return the schedule settings that a run kept when it was resumed with another length.

    An example is the number of rounds of a cosine learning rate schedule. The result is empty if
    the run's length never changed, or no setting depends on it.
    """
    original_overrides = read_hydra_yaml(run.folder, "overrides")
    if original_overrides is not None:
        original_length = _get_rounds_and_steps_overrides(
            run._replace(summary={"overrides": original_overrides})
        )
        # An override that refers to another setting is stored with its value.
        if original_length == _get_rounds_and_steps_overrides(run) or "${" in str(original_length):
            return OriginalSchedule({})
    rounds = get_run_setting_text(run, "rounds")
    settings = {
        key: value
        for key, formula in _find_run_length_interpolations(run).items()
        if (value := get_run_setting_text(run, key))
        and (formula != _ROUNDS_FORMULA or value != rounds)
    }
    if not settings or not rounds:
        return OriginalSchedule({})
    config = read_hydra_yaml(run.folder, "config") or {"rounds": next(iter(settings.values()))}
    unit = "steps" if "steps" in str(config.get("rounds")) else "rounds"
    length = format_setting_value(config.get(unit))
    if length == get_run_setting_text(run, unit):
        return OriginalSchedule({})
    return OriginalSchedule(
        settings, f"{length} {unit}" if length.isdecimal() else "the default length"
    )


def _find_run_length_interpolations(run: FinishedRun) -> dict[str, str]:
    """Find the training settings that are defined in terms of a run's `rounds` or `steps`.

    Returns:
        The OmegaConf interpolation of each such key, such as `{"rate.rounds": "${rounds}"}`. If
        Hydra's config file is missing, the default interpolations are assumed.
    """
    formulas = _read_run_length_interpolations(run.folder)
    if formulas is None:
        default_keys = (
            key
            for key in _DEFAULT_ROUNDS_KEYS
            if get_run_setting_text(run, key) and key not in parse_run_overrides(run)
        )
        formulas = dict.fromkeys(default_keys, _ROUNDS_FORMULA)
    return {
        key: formula
        for key, formula in formulas.items()
        if not is_unused_privacy_rounds_key(run, key)
    }


def is_unused_privacy_rounds_key(run: FinishedRun, key: str) -> bool:
    """Return whether `key` is `privacy.rounds` and that setting has no effect on the run.

    The setting matters only if the DP noise is calibrated to a target `privacy.epsilon`.
    """
    return key == "privacy.rounds" and not get_run_setting_text(run, "privacy.epsilon")


def _read_run_length_interpolations(folder: Path) -> dict[str, str] | None:
    """Read the training settings that refer to `${rounds}` or `${steps}` in .hydra/config.yaml.

    Returns:
        {dotted key: unresolved text}; None if the file is missing or damaged.
    """
    if (config := read_hydra_yaml(folder, "config")) is None:
        return None
    return {
        key: str(value)
        for key, value in flatten(config).items()
        if key.partition(".")[0] not in _RECOMPUTED_KEYS and _REFERS_TO_LENGTH.search(str(value))
    }


def _get_rounds_and_steps_overrides(run: FinishedRun) -> tuple[str | None, ...]:
    """Return the run's overrides of (`rounds`, `steps`), each None if it was not given."""
    return tuple(map(parse_run_overrides(run).get, LENGTH_KEYS))


def _has_stopped_early(run: FinishedRun) -> bool:
    """Return whether early stopping ended a run: it met its target or ran out of patience."""
    if get_run_setting_text(run, "goal.stop") == "true" and run.summary.get("rounds_to_target"):
        return not run.diverged
    cap = get_run_setting_text(run, "rounds")
    is_early = cap.isdecimal() and len(run.history) < int(cap)
    return is_early and bool(get_run_setting_text(run, "goal.patience")) and not run.diverged


def _has_ended_within_limit(run: FinishedRun, reference_run: FinishedRun) -> bool:
    """Return whether `run` ended within the limit on rounds or steps set for `reference_run`."""
    key, column = (
        ("rounds", "round")
        if "rounds" in parse_run_overrides(reference_run)
        else ("steps", "local_steps")
    )
    cap = get_run_setting_text(reference_run, key)
    return cap.isdecimal() and run.history[-1][column] <= int(cap)


def _remove_round_and_step_limits(run: FinishedRun) -> FinishedRun:
    """Return a copy of a run whose settings lack the length limits `rounds` and `steps`.

    `evaluate.every` is cleared too unless the user set it, as its default depends on the length.
    """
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
    """Count the distinct configurations among the runs, ignoring checkpoint settings."""

    def serialize_settings(run: FinishedRun) -> str:
        values = flatten_config_to_strings(run.summary.get("config", {})) | parse_run_overrides(run)
        return str(sorted(one for one in values.items() if not one[0].startswith("checkpoint.")))

    return len({*map(serialize_settings, runs)})
