"""The ranking as a table with its sentences, for the terminal, target.md and report.html."""

from statistics import fmean
from typing import NamedTuple

from fedlocal.report.analysis.final_metrics import summarize_cost
from fedlocal.report.analysis.run_clocks import (
    compute_download_seconds,
    describe_clock,
    describe_downloads,
)
from fedlocal.report.analysis.series import describe_seeds_and_folds
from fedlocal.report.analysis.target import get_target_metric
from fedlocal.report.answer.ranking import Entry, Ranking, rank_configurations
from fedlocal.report.answer.sentences import describe_outcome
from fedlocal.report.printing import DisplayNames
from fedlocal.report.report import Report
from fedlocal.report.tabular.chosen_values import describe_tuning
from fedlocal.report.tabular.paper_table import (
    Column,
    PaperTable,
    assemble_table,
    build_result_column,
    build_setting_columns,
    choose_heading_and_unit,
    explain_deviations,
)
from fedlocal.report.tabular.ranking import explain_marks
from fedlocal.report.tabular.tables import format_cell

# Significant digits of the seconds, which show the order also where the deviations are large.
SECONDS_DIGITS = 3


class Answer(NamedTuple):
    """The texts of a ranking.

    Attributes:
        title: A line that names the target.
        table: A row for each configuration, with the notes on its marks.
        outcomes: For each condition, the sentences on its winner, and then its warnings.
        clock: The line on the clock.
    """

    title: str
    table: PaperTable
    outcomes: list[list[str]]
    clock: str

    @property
    def conclusions(self) -> list[str]:
        """A line for each condition, and the line on the clock."""
        return [*map(" ".join, self.outcomes), self.clock]


def build_answer(report: Report) -> Answer:
    """Rank the configurations of a report that has a target, and describe the result."""
    assert report.target is not None
    names = report.figure_options.names
    ranking = rank_configurations(report)
    metric = get_target_metric(report.target, report.groups)
    level = names.format_metric_value(metric, report.target)
    outcomes = list[list[str]]()
    for entries in ranking.conditions:
        first, *warnings = describe_outcome(entries, ranking.keys.method_keys, metric, names)
        condition = names.format_settings(entries[0].group.settings, ranking.keys.conditions)
        outcomes.append([f"[{condition}] " * bool(condition) + first, *warnings])
    title = f"Time to the target, {names.format_metric(metric)} {level}, fastest first"
    return Answer(title, _tabulate_ranking(report, ranking), outcomes, describe_clock(report.runs))


def _tabulate_ranking(report: Report, ranking: Ranking) -> PaperTable:
    names = report.figure_options.names
    entries = [entry for condition in ranking.conditions for entry in condition]
    positions = iter(range(len(entries)))
    blocks = [[next(positions) for _ in condition] for condition in ranking.conditions]
    keys = [*ranking.keys.conditions, *ranking.keys.method_keys]
    settings = build_setting_columns([entry.group.settings for entry in entries], keys, names)
    settings = [column for column in settings if len({*column.texts}) > 1]
    has_times = not all(entry.missed_runs for entry in entries)
    if has_times:
        seconds = _build_seconds_column(entries, blocks, names)
        results = [seconds, *_build_cost_columns(report, entries)]
    else:
        results = [_build_best_score_column(report, entries)]
    if any(entry.missed_runs for entry in entries):
        results.append(Column("reached", [*map(_count_hits, entries)], [False] * len(entries)))
    table = assemble_table([*settings, *results], [block[0] for block in blocks[1:]])
    repeats = describe_seeds_and_folds(report.groups)
    notes = explain_deviations(table.texts, repeats) if has_times else []
    if table.is_bold.any(axis=None):
        notes.append(f"Bold: the fastest{' of each condition' * (len(blocks) > 1)}.")
    notes += explain_marks(table.texts) + describe_downloads(report.runs) * has_times
    if report.tuning is not None:
        notes += describe_tuning(report.tuning, names)
    return table._replace(notes=notes, result_column_count=len(results))


def _build_seconds_column(
    entries: list[Entry], blocks: list[list[int]], names: DisplayNames
) -> Column:
    samples = [entry.seconds._replace(text="-" * bool(entry.missed_runs)) for entry in entries]
    heading = names.apply_time_kind("simulated seconds")
    return build_result_column((heading, 1.0), -1, samples, blocks, False, SECONDS_DIGITS)


def _build_cost_columns(report: Report, entries: list[Entry]) -> list[Column]:
    """Build the columns of the time for copies, of rounds and of bytes, which are not ranked."""
    assert report.target is not None
    column = get_target_metric(report.target, report.groups)
    columns = list[Column]()
    downloads = [fmean(compute_download_seconds(x) or 0 for x in one.group.runs) for one in entries]
    if any(downloads):
        texts = [*map(format_cell, downloads)]
        columns.append(Column("of which copies", texts, [False] * len(texts)))
    for cost, metric in (("rounds", "rounds"), ("bytes", "bytes_to_target")):
        samples = [summarize_cost(entry.group, column, report.target, cost) for entry in entries]
        samples = [one._replace(text="", caveats=()) for one in samples]
        heading, size = choose_heading_and_unit(metric, samples, report.figure_options.names)
        unit = heading.removesuffix(" to target"), size
        columns.append(build_result_column(unit, 0, samples, [], is_cost=True))
    return columns


def _build_best_score_column(report: Report, entries: list[Entry]) -> Column:
    """Build a column of the best score of any run and round, which suggests another target."""
    assert report.target is not None
    metric = get_target_metric(report.target, report.groups)
    choose_best = min if getattr(report.target, "sign", 1) < 0 else max
    names = report.figure_options.names
    factor = names.get_display_factor(metric)
    texts = list[str]()
    for entry in entries:
        rows = [row for run in entry.group.runs if not run.diverged for row in run.history]
        scores = [row[metric] for row in rows if row.get(metric) is not None]
        texts.append(format_cell(factor * choose_best(scores)) if scores else "-")
    heading = f"best {names.add_unit(metric, names.format_metric(metric))} of a run"
    return Column(heading, texts, [False] * len(texts))


def _count_hits(entry: Entry) -> str:
    """Return a text such as "2 of 3", and say if runs diverged."""
    size = entry.group.size
    diverged = sum(run.diverged for run in entry.group.runs)
    return f"{size - len(entry.missed_runs)} of {size}" + f", {diverged} diverged" * bool(diverged)
