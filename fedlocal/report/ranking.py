"""The answer of a sweep with a target: which configuration reaches it soonest, and how surely."""

from dataclasses import replace
from math import inf, isclose, isfinite, isnan, nan
from statistics import fmean
from typing import NamedTuple

from fedlocal.report.analysis.clocks import (
    compute_download_seconds,
    describe_clock,
    describe_downloads,
)
from fedlocal.report.analysis.metrics import Row, describe_seeds_and_folds, list_logged_metrics
from fedlocal.report.analysis.results import (
    Target,
    has_stopped_at_target,
    read_cost,
    summarize_cost,
)
from fedlocal.report.analysis.uncertainty import MetricSample, compare_paired, is_indistinguishable
from fedlocal.report.figures.layout import MAX_PANELS, Plot
from fedlocal.report.figures.plots import build_metric_plot
from fedlocal.report.names import DisplayNames
from fedlocal.report.notes.protocols import note_implied_keys
from fedlocal.report.report import Report
from fedlocal.report.runs import FinishedRun, is_unfinished, list_logged_values
from fedlocal.report.selection.columns import ComparisonKeys, is_condition_key
from fedlocal.report.selection.groups import Caveat, Group, list_settings
from fedlocal.report.settings import UNFINISHED
from fedlocal.report.tabular.columns import (
    build_result_column,
    build_setting_columns,
    choose_unit,
    explain_deviations,
    format_number,
)
from fedlocal.report.tabular.results import describe_tuning
from fedlocal.report.tabular.table import Column, Table, list_breaks
from fedlocal.utils.text import format_count

# Significant digits of the seconds, which show the order also where the deviations are large.
SECONDS_DIGITS = 3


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
        """True if all runs have finished, and have a time to the target."""
        return self.seconds.is_rankable and isfinite(self.seconds.mean)


class Ranking(NamedTuple):
    """A target, the keys that compete and those of the conditions, and each condition's entries."""

    target: Target
    keys: ComparisonKeys
    conditions: list[list[Entry]]


def rank_configurations(report: Report) -> Ranking:
    """Rank the configurations of a report that has a target, fastest first."""
    target = report.target
    groups = report.displayed_groups
    assert target is not None
    compared, others = report.split_keys(groups)
    # A user is given these, and cannot choose them to reach the target sooner. An unfinished run is
    # listed beside the finished ones of its condition, and never wins.
    given = [key for key in others if is_condition_key(key) and key not in ("H", UNFINISHED)]
    # A clock that charges nothing for examples would always favor the largest batch.
    if not all(run.get_setting("clock.seconds_per_example") for run in report.runs):
        given += [key for key in (*compared, *others) if key == "batch_size"]
    competing = [key for key in (*compared, *others, *report.tuned_keys) if key not in given]
    conditions = list[list[Entry]]()
    for block in ComparisonKeys([], given).group_by_condition(list_settings(groups)):
        condition = {key: groups[block[0]].settings[key] for key in given}
        # A method that ignores a competing key, such as H, has one row.
        entries = [
            Entry(
                group._replace(settings={**group.all_settings, **condition}),
                [*map(target.find_row, group.runs)],
                summarize_cost(group, target, "seconds"),
            )
            for group in {id(groups[at].runs): groups[at] for at in block}.values()
        ]
        conditions.append(sorted(entries, key=_compute_sort_key))
    return Ranking(target, ComparisonKeys(competing, given), conditions)


def _compute_sort_key(entry: Entry) -> tuple[float, bool, float]:
    """Sort by the share of missed runs, then finished before unfinished, then by time."""
    seconds = entry.seconds.mean if isfinite(entry.seconds.mean) else inf
    return len(entry.missed_runs) / entry.group.size, not entry.group.is_finished, seconds


class Answer(NamedTuple):
    """The texts of a ranking.

    Attributes:
        title: A line that names the target.
        table: A row for each configuration, with the notes on its marks.
        outcomes: For each condition, the sentences on its winner, and then its warnings.
        clock: The line on the clock.
    """

    title: str
    table: Table
    outcomes: list[list[str]]
    clock: str

    @property
    def conclusions(self) -> list[str]:
        """A line for each condition, and the line on the clock."""
        return [*map(" ".join, self.outcomes), self.clock]


def build_answer(report: Report) -> Answer:
    """Rank the configurations of a report that has a target, and describe the result."""
    names = report.names
    target, keys, conditions = ranking = rank_configurations(report)
    outcomes = list[list[str]]()
    for entries in conditions:
        first, *warnings = _describe_outcome(entries, keys.method_keys, target.metric, names)
        condition = names.format_settings(entries[0].group.settings, keys.conditions)
        outcomes.append([f"[{condition}] " * bool(condition) + first, *warnings])
    level = names.format_metric_value(target.metric, target.value)
    title = f"Time to the target, {names.format_metric(target.metric)} {level}, fastest first"
    return Answer(title, _tabulate_ranking(report, ranking), outcomes, describe_clock(report.runs))


def _tabulate_ranking(report: Report, ranking: Ranking) -> Table:
    names = report.names
    entries = [entry for condition in ranking.conditions for entry in condition]
    positions = iter(range(len(entries)))
    blocks = [[next(positions) for _ in condition] for condition in ranking.conditions]
    keys = [*ranking.keys.conditions, *ranking.keys.method_keys]
    settings = build_setting_columns([entry.group.settings for entry in entries], keys, names)
    if has_times := not all(entry.missed_runs for entry in entries):
        unit = names.apply_time_kind("simulated seconds"), 1.0
        samples = [entry.seconds._replace(text="-" * bool(entry.missed_runs)) for entry in entries]
        columns = [build_result_column(unit, samples, -1, blocks, min_digits=SECONDS_DIGITS)]
        columns += _build_cost_columns(entries, ranking.target, names)
    else:
        columns = [_build_best_score_column(entries, ranking.target, names)]
    if any(entry.missed_runs for entry in entries):
        texts = list[str]()
        for entry in entries:
            size = entry.group.size
            hits = f"{size - len(entry.missed_runs)} of {size}"
            diverged = sum(run.diverged for run in entry.group.runs)
            texts.append(f"{hits}, {diverged} diverged" if diverged else hits)
        columns.append(Column.from_texts("reached", texts))
    table = Table([x for x in settings if not x.is_constant], columns, [], list_breaks(blocks))
    notes = explain_deviations(table, describe_seeds_and_folds(report.groups)) * has_times
    if table.has_bold_cells:
        notes.append(f"Bold: the fastest{' of each condition' * (len(blocks) > 1)}.")
    notes += table.explain_marks() + describe_downloads(report.runs) * has_times
    notes += [
        *describe_tuning(report),
        *note_implied_keys(report.groups, report.implied_keys, names),
    ]
    return replace(table, notes=notes)


def _build_cost_columns(entries: list[Entry], target: Target, names: DisplayNames) -> list[Column]:
    """Build the columns of the time for copies, of rounds and of bytes, which are not ranked."""
    downloads = [fmean(compute_download_seconds(x) or 0 for x in one.group.runs) for one in entries]
    columns = [Column.from_texts("of which copies", map(format_number, downloads))] * any(downloads)
    for cost in ("rounds", "bytes"):
        samples = [summarize_cost(entry.group, target, cost) for entry in entries]
        # The column of seconds has the other marks.
        kept = {Caveat.UNCOUNTED_COPIES}
        samples = [one._replace(text="", caveats=one.caveats & kept) for one in samples]
        unit = choose_unit(cost, samples, names, is_target_cost=True)
        columns.append(build_result_column(unit, samples))
    return columns


def _build_best_score_column(entries: list[Entry], target: Target, names: DisplayNames) -> Column:
    """Build a column of the best score of any run and round, which suggests another target."""
    factor = names.get_display_factor(target.metric)
    choose_best = min if target.sign < 0 else max
    texts = list[str]()
    for entry in entries:
        runs = (run for run in entry.group.runs if not run.diverged)
        scores = [score for run in runs for score in list_logged_values(run, target.metric)]
        texts.append(format_number(factor * choose_best(scores)) if scores else "-")
    return Column.from_texts(f"best {names.format_heading(target.metric)} of a run", texts)


def _describe_outcome(
    entries: list[Entry], keys: list[str], metric: str, names: DisplayNames
) -> list[str]:
    """Return the sentences on the winner among a condition's entries, and then any warnings."""
    keys = [key for key in keys if len({one.group.settings[key] for one in entries}) > 1]
    leaders = [one for one in entries if one.can_win]
    stopped = list[str]()
    # A run without the metric, such as one with a model per client, can reach no target of it.
    missed = [run for one in entries for run in one.missed_runs if list_logged_values(run, metric)]
    if count := sum(map(has_stopped_at_target, missed)):
        stopped.append(
            f"{format_count(count, 'run')} stopped at another goal.target before reaching this one;"
            " run the sweep with this target."
        )
    if not leaders:
        if any(not one.missed_runs for one in entries):
            return ["No finished configuration has a time to the target.", *stopped]
        has_hit = any(row is not None for one in entries for row in one.rows)
        scope = " in all of its runs" * has_hit
        return [f"No configuration reached the target{scope}.", *stopped]
    winner, *rivals = leaders
    name = _format_name(winner, keys, names)
    seconds = f"{format_number(winner.seconds.mean)} s"
    if len(entries) == 1:
        return [f"The target was reached in {seconds}."]
    if rivals:
        lead = _describe_lead(winner, rivals[0], _format_name(rivals[0], keys, names))
    else:
        lead = "No other configuration has a time to the target in all of its runs."
    sentences = [f"Fastest: {name}, in {seconds}.", lead, *stopped]
    if any(_may_be_misordered(winner, rival, metric) for rival in rivals):
        sentences.append("Evaluations were too rare to order the leaders; set evaluate.every=1.")
    if count := sum(_has_ended_sooner(one, winner) for one in entries):
        sentences.append(
            f"{format_count(count, 'configuration')} ended sooner without reaching the target, and"
            " might win with more steps."
        )
    return sentences


def _format_name(entry: Entry, keys: list[str], names: DisplayNames) -> str:
    """Return a name such as "FedAvg (H = 5, uplink = topk)"."""
    first, *others = names.format_each_setting(entry.group.settings, keys, "") or ["the default"]
    return f"{first} ({', '.join(others)})" if others else first


def _describe_lead(winner: Entry, second: Entry, second_name: str) -> str:
    """Describe the winner's lead over the next, and whether the seeds can tell them apart."""
    fast, slow = winner.seconds, second.seconds
    if isclose(fast.mean, slow.mean):
        return f"It ties with {second_name}."
    lead = slow.mean - fast.mean
    repeats = describe_seeds_and_folds([winner.group, second.group])
    paired = compare_paired(fast, slow)
    if min(fast.size, slow.size) < 2:
        certainty = "one seed cannot tell them apart"
    elif is_indistinguishable(fast, slow):
        certainty = f"{repeats} cannot tell them apart"
    elif isnan(paired.low) and paired.pairs > 1:
        certainty = f"all {repeats} give this lead, but are too few for an interval"
    else:
        certainty = f"{repeats} tell them apart, with 95% confidence"
    margin = f"{format_number(lead)} s ({lead / slow.mean:.0%})"
    return f"It leads {second_name} by {margin}; {certainty}."


def _may_be_misordered(winner: Entry, rival: Entry, metric: str) -> bool:
    """Return whether evaluating every round could have changed the order of two configurations."""
    earliest = [_compute_earliest_seconds(one, metric) for one in (winner, rival)]
    is_tie = isclose(winner.seconds.mean, rival.seconds.mean)
    bounds = earliest if is_tie else earliest[1:]
    return min(bounds) < winner.seconds.mean and not isclose(min(bounds), winner.seconds.mean)


def _compute_earliest_seconds(entry: Entry, metric: str) -> float:
    """Return the mean end of the round after each run's last evaluation below the target."""

    def find_earliest_row(run: FinishedRun, found: Row | None) -> Row:
        position = next(at for at, row in enumerate(run.history) if row is found)
        while position and run.history[position - 1].get(metric) is None:
            position -= 1
        return run.history[position]

    rows = zip(entry.group.runs, entry.rows, strict=True)
    return fmean(read_cost(run, find_earliest_row(run, row), "seconds") or 0 for run, row in rows)


def _has_ended_sooner(entry: Entry, winner: Entry) -> bool:
    """Return whether a configuration missed the target in less time than the winner took."""
    missed = entry.missed_runs
    has_other_cause = (x.diverged or is_unfinished(x) or has_stopped_at_target(x) for x in missed)
    if not missed or any(has_other_cause):
        return False
    rows = zip(entry.group.runs, entry.rows, strict=True)
    costs = (read_cost(run, row or run.history[-1], "seconds") for run, row in rows)
    return fmean(nan if one is None else one for one in costs) < winner.seconds.mean


def build_target_plot(report: Report) -> Plot | None:
    """Build the curves and the target, with a panel for each condition; None without curves."""
    target, keys, conditions = rank_configurations(report)
    if target.metric not in list_logged_metrics(report.groups):
        return None
    names = report.names
    groups = [x._replace(runs=(*map(_add_download, x.runs),)) for x in report.displayed_groups]
    plot = build_metric_plot(groups, target.metric, "seconds", names)
    level = names.format_metric_value(target.metric, target.value)
    return plot._replace(
        note="; ".join(filter(None, [f"horizontal line: the target of {level}", plot.note])),
        level=target.value * names.get_display_factor(target.metric),
        panels=keys.conditions if len(conditions) <= MAX_PANELS else (),
    )


def _add_download(run: FinishedRun) -> FinishedRun:
    """Return a run whose times include the download of its copies, as those of the ranking do."""
    if not compute_download_seconds(run):
        return run
    rows = [row | {"sim_seconds": read_cost(run, row, "seconds")} for row in run.history]
    return run._replace(history=rows)
