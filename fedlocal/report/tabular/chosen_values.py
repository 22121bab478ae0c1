"""The table of the chosen hyperparameter values, with the results of all candidates."""

from fedlocal.report.analysis.series import Row
from fedlocal.report.analysis.tuning import collect_choice_caveats, is_test_metric, list_criteria
from fedlocal.report.choices import Choice, Criterion, Trial
from fedlocal.report.names import DisplayNames
from fedlocal.report.notes.runs import is_private_run
from fedlocal.report.report import Report
from fedlocal.report.selection.groups import Caveat, Group
from fedlocal.report.settings import list_varied_keys
from fedlocal.report.tabular.columns import build_setting_columns, format_number
from fedlocal.report.tabular.csv_files import CAVEATS, format_caveat_names
from fedlocal.report.tabular.table import Cell, Column, Table, build_cell


def build_chosen_table(report: Report, with_candidates: bool = True) -> Table:
    """Build a table with a row for each choice of a tuned report."""
    names = report.names
    rows = [group.settings for group in report.groups for _ in group.choices]
    choices = [choice for group in report.groups for choice in group.choices]

    def build_value_cell(key: str, choice: Choice) -> Cell:
        of_other_keys = set() if key in choice.edge_keys else {Caveat.GRID_EDGE}
        value = names.format_value(key, choice.best.values.get(key, ""))
        return build_cell(value, collect_choice_caveats(choice) - of_other_keys)

    keys = [*dict.fromkeys(key for choice in choices for key in choice.best.values)]
    columns = [
        Column(heading, [build_value_cell(key, choice) for choice in choices])
        for key, heading in names.format_keys(keys).items()
    ]
    if with_candidates:
        tried = (_describe_trials(choice, names) for choice in choices)
        columns.append(Column.from_texts("candidates", tried))
    settings = build_setting_columns(rows, list_varied_keys(rows), names)
    table = Table([*settings, *columns[:-1]], columns[-1:], describe_tuning(report))
    return table.add_notes(table.explain_marks())


def tabulate_candidates(groups: list[Group]) -> list[Row]:
    """Return the rows of chosen_values.csv, one for each candidate."""
    rows = list[Row]()
    for group, choice in ((one, choice) for one in groups for choice in one.choices):
        best = choice.best
        caveats = format_caveat_names(collect_choice_caveats(choice))
        metric = choice.criterion and choice.criterion.metric
        for trial in choice.trials:
            row = group.settings | trial.values | {"chosen": trial is best, "metric": metric}
            row |= {"score": trial.score, "seconds_to_target": trial.seconds}
            rows.append(row | {"diverged_runs": trial.diverged, CAVEATS: caveats * (trial is best)})
    return rows


def describe_tuning(report: Report) -> list[str]:
    """Return the notes that say how the values of a table were chosen, if any were."""
    names = report.names
    criteria = list_criteria(report.groups)
    if not criteria:
        return []

    def describe(criterion: Criterion) -> str:
        metric = names.format_metric(criterion.metric)
        if criterion.target is None:
            return f"the best {metric}"
        level = names.format_metric_value(criterion.metric, criterion.target)
        return f"the shortest time to a {metric} of {level}"

    keys = " and ".join(names.format_keys(report.tuned_keys).values())
    seeds = " on other seeds" * report.has_tuning_runs
    notes = [f"Each result uses the {keys} with {', or '.join(map(describe, criteria))}{seeds}."]
    if not all(choice.criterion for group in report.groups for choice in group.choices):
        notes.append("Some results had only one candidate, and are not tuned.")
    if not report.has_tuning_runs and any(is_test_metric(one.metric) for one in criteria):
        notes.append("This selection used test examples, so the results are optimistically biased.")
    uses_times = any(one.target is not None for one in criteria)
    if report.options.clock and report.has_tuning_runs and uses_times:
        notes.append("The tuning runs keep the times of the sweep's own clock.")
    if report.has_tuning_runs and any(map(is_private_run, report.runs)):
        notes.append("No epsilon includes the privacy cost of the tuning runs.")
    return notes


def _describe_trials(choice: Choice, names: DisplayNames) -> str:
    """Return a text such as "0.1: 0.91; 0.3: diverged"."""
    if (criterion := choice.criterion) is None:
        return "only one"

    def describe(trial: Trial) -> str:
        if trial.diverged or trial.score is None:
            return "diverged"
        if trial.seconds is not None:
            return f"{format_number(trial.seconds)} s"
        score = format_number(trial.score * names.get_display_factor(criterion.metric))
        return score if criterion.target is None else f"missed at {score}"

    return "; ".join(
        f"{', '.join(value or 'none' for value in one.values.values())}: {describe(one)}"
        for one in choice.trials
    )
