"""List each baseline under the length of the jobs whose local steps it was given.

Its own rounds are no condition of the sweep, and with local epochs they differ between seeds.
"""

from functools import reduce
from typing import Any

import yaml

from fedlocal.config.key_roles import ALGORITHM_KEYS, LENGTH_KEYS, MATCHED_JOBS, SCHEDULE_KEYS
from fedlocal.config.overrides import is_under_any_key, override_key
from fedlocal.config.per_strategy import parse_strategy_setting
from fedlocal.report.overrides import get_run_setting_text
from fedlocal.report.runs import FinishedRun

_DERIVED_KEYS = (*LENGTH_KEYS, *SCHEDULE_KEYS, MATCHED_JOBS)
_CONFIG_GROUPS = ("period", "sampling")


def hide_derived_overrides(run: FinishedRun) -> FinishedRun:
    """Return a run without the overrides by which the sweep gave it another job's length."""
    if not _get_matched_jobs(run):
        return run

    def is_derived(override: str) -> bool:
        setting = parse_strategy_setting(override)
        return is_under_any_key(setting.key if setting else override_key(override), _DERIVED_KEYS)

    overrides = [one for one in run.summary["overrides"] if not is_derived(one)]
    return run._replace(summary=run.summary | {"overrides": overrides})


def list_baselines_under_their_jobs(runs: list[FinishedRun]) -> list[FinishedRun]:
    """Return the runs, with a baseline repeated under the length of each job that it serves."""
    listed = list[FinishedRun]()
    for run in runs:
        listed += [_replace_length(run, length) for length in _get_matched_jobs(run)] or [run]
    return listed


def select_by_setting(run: FinishedRun, key: str, values: list[str]) -> list[FinishedRun]:
    """Return [run] if it has one of the values, or a baseline for only those jobs that have one."""
    if not (lengths := _get_matched_jobs(run)):
        return [run] * (get_run_setting_text(run, key) in values)
    kept = [
        one for one in lengths if get_run_setting_text(_replace_length(run, one), key) in values
    ]
    config = run.summary["config"] | {MATCHED_JOBS: kept}
    return [run._replace(summary=run.summary | {"config": config})] * bool(kept)


def _get_matched_jobs(run: FinishedRun) -> list[list[str]]:
    matched = run.summary.get("config", {}).get(MATCHED_JOBS)
    return matched if isinstance(matched, list) else []


def _replace_length(run: FinishedRun, length: list[str]) -> FinishedRun:
    """Return a baseline with a job's settings, as "key=value" texts, in place of its own."""
    config = _drop_derived_settings(run.summary["config"])
    choices = _drop_derived_settings(run.summary.get("choices", {}))
    for key, _, text in (one.partition("=") for one in length):
        *parents, name = key.split(".")
        root = choices if key in _CONFIG_GROUPS else config
        node = reduce(lambda node, parent: node.setdefault(parent, {}), parents, root)
        node[name] = yaml.safe_load(text)
    # A table repeats a baseline over unused keys, and the methods' keys that it does not state.
    stated = [one for one in length if is_under_any_key(override_key(one), ALGORITHM_KEYS)]
    used = _drop_derived_settings(run.summary.get("used", {}))
    changes = {
        "config": config,
        "choices": choices,
        "overrides": [*run.summary["overrides"], *stated],
        "used": used if "H" in config else used | {"H": None},
    }
    return run._replace(summary=run.summary | changes)


def _drop_derived_settings(settings: dict[str, Any], prefix: str = "") -> dict[str, Any]:
    return {
        key: _drop_derived_settings(value, f"{prefix}{key}.") if isinstance(value, dict) else value
        for key, value in settings.items()
        if f"{prefix}{key}" not in _DERIVED_KEYS
    }
