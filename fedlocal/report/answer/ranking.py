"""Order the configurations of each condition by their seconds to the target."""

from math import inf, isfinite
from typing import NamedTuple

from fedlocal.report.analysis.comparison_keys import ComparisonKeys, is_given_condition_key
from fedlocal.report.analysis.final_metrics import summarize_cost
from fedlocal.report.analysis.target import Row, find_first_row_at_target, get_target_metric
from fedlocal.report.analysis.uncertainty import MetricSample
from fedlocal.report.overrides import UNFINISHED, get_run_setting_text, is_unfinished
from fedlocal.report.report import Report
from fedlocal.report.runs import FinishedRun, Group
from fedlocal.report.tabular.ranked_tables import split_report_keys


class Entry(NamedTuple):
    """A configuration in a ranking.

    Attributes:
        group: Its runs.
        rows: Each run's first row of metrics at the target; None if it missed or diverged.
        seconds: Its seconds to the target; nan unless all of its runs have some.
    """

    group: Group
    rows: list[Row | None]
    seconds: MetricSample

    @property
    def missed_runs(self) -> list[FinishedRun]:
        """The runs that did not reach the target."""
        return [run for run, row in zip(self.group.runs, self.rows, strict=True) if row is None]

    @property
    def can_win(self) -> bool:
        """Return whether all runs have finished, and have a time to the target."""
        return self.seconds.is_rankable and isfinite(self.seconds.mean)


class Ranking(NamedTuple):
    """The configurations of a report, fastest first.

    Attributes:
        keys: The varying keys that compete, and those that define a condition.
        conditions: The entries of each condition.
    """

    keys: ComparisonKeys
    conditions: list[list[Entry]]


def rank_configurations(report: Report) -> Ranking:
    """Rank the configurations of a report that has a target."""
    rows = [group.settings for group in report.displayed_groups]
    compared, others = split_report_keys(report, rows)
    # An unfinished run is listed beside the finished ones of its condition, and never wins.
    given = [key for key in others if is_given_condition_key(key) and key != UNFINISHED]
    # A clock that charges nothing for examples would always favor the largest batch.
    if not all(get_run_setting_text(run, "clock.seconds_per_example") for run in report.runs):
        given += [key for key in (*compared, *others) if key == "batch_size"]
    competing = [key for key in (*compared, *others) if key not in given]
    own_settings = {id(group.runs): group.settings for group in report.groups}
    if report.tuning is not None:
        competing += report.tuning.best_values[0]
        for group, values in zip(report.groups, report.tuning.best_values, strict=True):
            own_settings[id(group.runs)] = group.settings | values
    assert report.target is not None
    metric = get_target_metric(report.target, report.groups)
    conditions = list[list[Entry]]()
    for block in ComparisonKeys([], given).group_by_condition(rows):
        condition = {key: rows[block[0]][key] for key in given}
        # A method that ignores a competing key, such as H, has one row.
        groups = {id(group.runs): group for group in (report.displayed_groups[at] for at in block)}
        entries = [
            _build_entry(
                group._replace(settings=own_settings[key] | condition), metric, report.target
            )
            for key, group in groups.items()
        ]
        conditions.append(sorted(entries, key=_compute_sort_key))
    return Ranking(ComparisonKeys(competing, given), conditions)


def _build_entry(group: Group, metric: str, target: float) -> Entry:
    rows = [find_first_row_at_target(run, metric, target) for run in group.runs]
    return Entry(group, rows, summarize_cost(group, metric, target, "seconds"))


def _compute_sort_key(entry: Entry) -> tuple[float, bool, float]:
    """Sort by the share of missed runs, then finished before unfinished, then by time."""
    seconds = entry.seconds.mean if isfinite(entry.seconds.mean) else inf
    return len(entry.missed_runs) / entry.group.size, is_unfinished(entry.group.runs[0]), seconds
