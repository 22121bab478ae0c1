"""Keep runs apart whose settings agree, but whose rounds were computed by different rules."""

from collections.abc import Callable, Sequence

from fedlocal.config.schedule_horizon import BY_STEPS_KEY
from fedlocal.migrations.rules import LOST_CLIENTS_RULE, RULES
from fedlocal.report.overrides import SUPERSEDED_RULES, add_setting, get_run_setting_text
from fedlocal.report.runs import FinishedRun, Group
from fedlocal.report.selection.groups import group_runs
from fedlocal.report.selection.lengths import drop_unused_round_limits


def tag_runs_with_superseded_rules(
    runs: list[FinishedRun], tuned_keys: Sequence[str]
) -> list[FinishedRun]:
    """Show `superseded_rules` and `rate.by_steps` as settings if a mean or `--best` would mix them.

    The runs are unchanged if their other settings keep them apart already.
    """
    if _find_mixed_runs(runs, tuned_keys, _format_rules):
        runs = [add_setting(run, SUPERSEDED_RULES, _format_rules(run)) for run in runs]
    # With equal code, the schedule follows from a tuned key such as H.
    mixed = _find_mixed_runs(runs, tuned_keys, _format_schedule)
    if any(len({run.summary.get("code_sha256") for run in some}) > 1 for some in mixed):
        runs = [add_setting(run, BY_STEPS_KEY, _format_schedule(run)) for run in runs]
    return runs


def list_superseded_rule_notes(groups: list[Group]) -> list[str]:
    """Return a note that explains the setting `superseded_rules`, if the groups have it."""
    if SUPERSEDED_RULES not in groups[0].settings:
        return []
    names = {name for group in groups for name in group.settings[SUPERSEDED_RULES].split("+")}
    causes = "; ".join(f"{name}: {rule.cause}" for name, rule in RULES.items() if name in names)
    return [
        f"runs that differ in {SUPERSEDED_RULES} are neither averaged nor tuned together ({causes})"
    ]


def list_lost_client_notes(runs: list[FinishedRun]) -> list[str]:
    """Return a note for each run on Flower that went on without some of its clients."""
    return [
        f"run {run.label} lost clients without faults or runtime.min_nodes; repeat it"
        for run in runs
        if LOST_CLIENTS_RULE in run.summary.get(SUPERSEDED_RULES, ())
    ]


def _find_mixed_runs(
    runs: list[FinishedRun], tuned_keys: Sequence[str], describe: Callable[[FinishedRun], str]
) -> list[list[FinishedRun]]:
    """Return each set of runs that `describe` tells apart, and no setting but the tuned keys."""
    if len({*map(describe, runs)}) < 2:
        return []
    ignored = {*tuned_keys, "repeat"}
    by_settings: dict[tuple[str, ...], list[FinishedRun]] = {}
    for group in group_runs(drop_unused_round_limits(runs)[0]):
        values = tuple(value for key, value in group.settings.items() if key not in ignored)
        by_settings.setdefault(values, []).extend(group.runs)
    return [some for some in by_settings.values() if len({*map(describe, some)}) > 1]


def _format_rules(run: FinishedRun) -> str:
    return "+".join(sorted(map(str, run.summary.get(SUPERSEDED_RULES, ())))) or "none"


def _format_schedule(run: FinishedRun) -> str:
    return get_run_setting_text(run, BY_STEPS_KEY) or "false"
