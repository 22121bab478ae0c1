"""List the runs that serve several conditions, and select runs by their settings.

A baseline is listed under the length of each job whose local steps it was given. Its own rounds are
no condition of the sweep, and with local epochs they differ between seeds.
"""

from collections import Counter
from contextlib import suppress

import yaml

from fedlocal.report.runs import FinishedRun, add_to_summary
from fedlocal.report.selection.groups import Group
from fedlocal.report.settings import NAME, STRATEGY, format_setting_value, get_root_key, group_rows
from fedlocal.settings.known_keys import (
    ALGORITHM_KEYS,
    BASELINES,
    LENGTH_KEYS,
    MATCHED_JOBS,
    SCHEDULE_KEYS,
)
from fedlocal.settings.overrides import PARSERS, convert_clock_value, is_under_any_key
from fedlocal.settings.per_strategy import PER_STRATEGY
from fedlocal.utils.checks import did_you_mean

DERIVED_KEYS = (*LENGTH_KEYS, *SCHEDULE_KEYS, MATCHED_JOBS)
_CONFIG_GROUPS = ("period", "sampling")


def hide_derived_keys(run: FinishedRun) -> FinishedRun:
    """Return a baseline without the stated keys by which the sweep gave it another job's length."""
    if not _get_matched_jobs(run):
        return run
    prefix = f"{PER_STRATEGY}.{run.get_setting(STRATEGY)}."
    keys = (k for k in run.stated if not is_under_any_key(k.removeprefix(prefix), DERIVED_KEYS))
    return run._replace(stated={key: run.stated[key] for key in keys})


def list_baselines_under_their_jobs(runs: list[FinishedRun]) -> list[FinishedRun]:
    """Return the runs, with a baseline repeated under the length of each job that it serves."""
    listed = list[FinishedRun]()
    for run in runs:
        listed += [_replace_length(run, length) for length in _get_matched_jobs(run)] or [run]
    return listed


def parse_filters(filters: list[str]) -> dict[str, list[str]]:
    """Return the values that `--only` accepts for each key; ValueError unless each is KEY=VALUE."""
    values = dict[str, list[str]]()
    for setting in filters:
        key, separator, value = setting.partition("=")
        if not separator:
            raise ValueError(f"--only must be KEY=VALUE, got {setting!r}")
        if key in PARSERS:
            # Runs store a link as numbers, which need no conversion.
            with suppress(ValueError):
                value = format_setting_value(convert_clock_value(key, value.strip("[]")))
        values.setdefault(key, []).append("" if value == "null" else value)
    return values


def filter_runs(runs: list[FinishedRun], filters: list[str]) -> list[FinishedRun]:
    """Return the runs that match each "KEY=VALUE" of `--only`; repeated keys mean "or".

    A baseline keeps only the jobs that match.

    Raises:
        ValueError: An entry is not KEY=VALUE, or matches no run.
    """
    for key, accepted in parse_filters(filters).items():
        counts = Counter(run.get_setting(key) for run in list_baselines_under_their_jobs(runs))
        for value in (value for value in accepted if value not in counts):
            available = ", ".join(f"{one or 'nothing'} ({count})" for one, count in counts.items())
            hint = " (give --only once for each value)" if "," in value else ""
            hint = hint or did_you_mean(value, counts)
            raise ValueError(f"no run has {key}={value}{hint}; {key} is {available}")
        runs = [kept for run in runs for kept in _select_by_setting(run, key, accepted)]
    return runs


def repeat_groups_over_ignored_keys(groups: list[Group]) -> list[Group]:
    """Return the groups, with each repeated for every swept value that cannot affect it.

    For example, a method that ignores `H` is listed under each `H` of the sweep, and a centralized
    baseline under each attack. Every condition in a table then includes it.
    """
    ignored = [*map(_find_ignored_keys, groups)]
    by_settings = dict[tuple[str, ...], Group]()
    for group, keys in zip(groups, ignored, strict=True):
        pairs = zip(groups, ignored, strict=True) if keys else ()
        others = [other.settings for other, its_keys in pairs if not {*its_keys} & {*keys}]
        for values in group_rows(others or [group.settings], keys):
            settings = group.settings | dict(zip(keys, values, strict=True))
            if by_settings.setdefault((*settings.values(),), group).runs is not group.runs:
                # Another group has these settings, and differs only in a key that is not listed.
                settings = group.settings
            by_settings[(*settings.values(),)] = group._replace(settings=settings)
    return [*by_settings.values()]


def _find_ignored_keys(group: Group) -> list[str]:
    run = group.runs[0]
    keys = ["H"] * ("H" in run.summary.get("used", ()) and "H" in group.settings)
    if run.get_setting(STRATEGY) in BASELINES:
        # A baseline run with one optimizer cannot represent the baseline with another.
        keys += [
            key
            for key in group.settings
            if key not in run.stated
            and is_under_any_key(key, ALGORITHM_KEYS)
            and get_root_key(key) not in (STRATEGY, NAME, "inner")
        ]
    return keys


def _select_by_setting(run: FinishedRun, key: str, values: list[str]) -> list[FinishedRun]:
    if not (lengths := _get_matched_jobs(run)):
        return [run] * (run.get_setting(key) in values)
    kept = [one for one in lengths if _replace_length(run, one).get_setting(key) in values]
    config = run.summary["config"] | {MATCHED_JOBS: kept}
    return [add_to_summary(run, {"config": config})] * bool(kept)


def _get_matched_jobs(run: FinishedRun) -> list[list[str]]:
    matched = run.summary.get("config", {}).get(MATCHED_JOBS)
    return matched if isinstance(matched, list) else []


def _replace_length(run: FinishedRun, length: list[str]) -> FinishedRun:
    """Return a baseline with a job's settings, as "key=value" texts, in place of its own."""
    texts = dict(one.split("=", 1) for one in length)
    values = {key: format_setting_value(yaml.safe_load(text)) for key, text in texts.items()}
    kept = {k: v for k, v in run.settings.items() if not is_under_any_key(k, DERIVED_KEYS)}
    choices = run.summary.get("choices", {}) | {"period": None}
    choices |= {key: values[key] for key in _CONFIG_GROUPS if key in values}
    # A table repeats a baseline over unused keys, and the methods' keys that it does not state.
    stated = {key: text for key, text in texts.items() if is_under_any_key(key, ALGORITHM_KEYS)}
    used = {k: v for k, v in run.summary.get("used", {}).items() if k not in DERIVED_KEYS}
    used |= {} if "H" in texts else {"H": None}
    run = add_to_summary(run, {"choices": choices, "used": used})
    return run._replace(settings=kept | {"period": ""} | values, stated={**run.stated, **stated})
