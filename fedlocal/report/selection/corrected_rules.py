"""Separate runs that have equal settings, but trained before and after a default was corrected."""

from collections.abc import Callable, Sequence

from fedlocal.config.schedule_horizon import BY_STEPS_KEY
from fedlocal.report.overrides import CORRECTED_RULES, add_setting, get_run_setting_text
from fedlocal.report.runs import FinishedRun, Group
from fedlocal.report.selection.groups import group_runs
from fedlocal.report.selection.lengths import drop_unused_round_limits

# Keys and groups whose values can decide whether a corrected rule applies to a run.
_DECIDING_KEYS = (
    "K",
    "batch_size",
    "dataset",
    "downlink",
    "evaluate.clients",
    "experiment",
    "model",
    "name",
    "partition",
    "redundancy",
    "uplink",
    "strategy.drift_rate",
    "strategy.mu",
    "strategy.option",
    "strategy.uplink",
)


def tag_runs_with_corrected_rules(
    runs: list[FinishedRun], tuned_keys: Sequence[str]
) -> list[FinishedRun]:
    """Give the runs the setting `corrected_rules` if a mean or `--best` would mix different rules.

    The runs are unchanged if their rules follow from their settings, as in any one sweep.
    """
    if len({*map(_format_rules, runs)}) < 2:
        return runs
    uncapped, _ = drop_unused_round_limits(runs)
    if not _would_mix_rules(group_runs(uncapped), tuned_keys):
        return runs
    return [add_setting(run, CORRECTED_RULES, _format_rules(run)) for run in runs]


def list_corrected_rule_notes(groups: list[Group]) -> list[str]:
    """Return a note that explains the setting `corrected_rules`, if the groups have it."""
    if CORRECTED_RULES not in groups[0].settings:
        return []
    return [
        f"{CORRECTED_RULES}: the defaults corrected after fedlocal 0.8 that a run used; with none,"
        " it kept the earlier rules or is not affected. Runs that differ in them are neither"
        " averaged nor tuned together."
    ]


def _would_mix_rules(groups: list[Group], tuned_keys: Sequence[str]) -> bool:
    """Return whether runs differ in their rules, and otherwise only in seeds or tuned keys."""
    neutral_keys = [key for key in tuned_keys if not _can_decide_rules(key)]
    if _find_mixed_runs(groups, neutral_keys, _get_stored_rules):
        return True
    # A tuned key such as the compression ratio explains a difference only within one version.
    mixed = _find_mixed_runs(groups, tuned_keys, _format_rules)
    return any(len({run.summary.get("code_sha256") for run in runs}) > 1 for runs in mixed)


def _find_mixed_runs(
    groups: list[Group], ignored_keys: Sequence[str], get_rules: Callable[[FinishedRun], object]
) -> list[list[FinishedRun]]:
    """Return each set of runs with several rules whose settings agree except in `ignored_keys`."""
    ignored = {*ignored_keys, "repeat"}
    by_settings: dict[tuple[str, ...], list[FinishedRun]] = {}
    for group in groups:
        values = tuple(value for key, value in group.settings.items() if key not in ignored)
        by_settings.setdefault(values, []).extend(group.runs)
    return [runs for runs in by_settings.values() if len({*map(get_rules, runs)}) > 1]


def _can_decide_rules(key: str) -> bool:
    return key == "strategy" or any(f"{key}.".startswith(f"{one}.") for one in _DECIDING_KEYS)


def _get_stored_rules(run: FinishedRun) -> tuple[str, ...]:
    """Return those of a run's corrected rules that an earlier run does not gain at a resume."""
    return (*map(str, run.summary.get(CORRECTED_RULES, ())),)


def _format_rules(run: FinishedRun) -> str:
    """Return a run's corrected rules as a setting's value."""
    schedule = ["schedule"] * (get_run_setting_text(run, BY_STEPS_KEY) == "true")
    return "+".join([*_get_stored_rules(run), *schedule]) or "none"
