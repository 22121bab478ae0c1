"""The command that runs the fastest configuration again, with the reported link and target."""

from contextlib import suppress
from math import isclose

from fedlocal.config.key_roles import MATCHED_JOBS
from fedlocal.config.overrides import override_key, read_search_path
from fedlocal.config.per_strategy import drop_per_strategy_overrides
from fedlocal.migrations import read_stored
from fedlocal.report.analysis.target import get_target_metric
from fedlocal.report.answer.ranking import rank_configurations
from fedlocal.report.overrides import get_run_setting_text
from fedlocal.report.report import Report
from fedlocal.report.runs import FinishedRun
from fedlocal.report.selection.hydra_records import read_hydra_yaml
from fedlocal.utils.run_layout import ORIGIN
from fedlocal.utils.systems import format_command

# Keys that belong to one job of a sweep.
_JOB_KEYS = ("seed", "hydra", MATCHED_JOBS)
_REGION_CLOCK = "clock._target_=fedlocal.RegionClock"


def format_winner_command(report: Report) -> str:
    """Return the command; "" without a single condition and a winner from the command line."""
    (winner, *_), *other_conditions = rank_configurations(report).conditions
    runs = winner.group.runs
    has_commands = all((run.folder / ORIGIN).exists() for run in runs)
    if other_conditions or not winner.can_win or not has_commands:
        return ""
    first, *others = map(_list_overrides, runs)
    # A fold, or a value that follows the seed, differs between the runs.
    shared = [one for one in first if all(one in overrides for overrides in others)]
    goal = _list_goal_overrides(report, runs[0])
    shared = [one for one in shared if override_key(one) not in map(override_key, goal)]
    return format_command(["fedlocal", *shared, *goal, *_list_search_path(runs[0])])


def _list_goal_overrides(report: Report, run: FinishedRun) -> list[str]:
    """Return the overrides that give a run the report's target, if it had another goal."""
    assert report.target is not None
    metric = get_target_metric(report.target, report.groups)
    target = f"goal.target={float(report.target)}"
    if get_run_setting_text(run, "goal.metric") != metric:
        return [f"goal.metric={metric}", "goal.mode=auto", target]
    own_target = get_run_setting_text(run, "goal.target")
    return [] if own_target and isclose(float(own_target), report.target) else [target]


def _list_overrides(run: FinishedRun) -> list[str]:
    """Return the overrides that started a run, with the clock of the report in place of its own."""
    # The run's summary also has overrides that the report has added.
    given = drop_per_strategy_overrides(read_stored("origin", run.folder / ORIGIN)["overrides"])
    kept = [one for one in given if _get_root_key(one) not in (*_JOB_KEYS, "clock")]
    clock = [one for one in run.summary["overrides"] if _get_root_key(one) == "clock"]
    option = run.summary.get("choices", {}).get("clock")
    if option == "fitted":
        clock = [*dict.fromkeys(["clock=fitted", *clock])]
    added = [one for one in clock if one.startswith("clock.region_") and one not in given]
    if added and option != "regions":
        clock = [_REGION_CLOCK, *("+" * (one in added) + one for one in clock)]
    return kept + clock


def _list_search_path(run: FinishedRun) -> list[str]:
    """Return the override for the user's config folders, such as that of `--config-dir`."""
    with suppress(KeyError, TypeError):
        record = read_hydra_yaml(run.folder, "hydra")
        return read_search_path(record["hydra"])
    return []


def _get_root_key(override: str) -> str:
    return override_key(override).partition(".")[0]
