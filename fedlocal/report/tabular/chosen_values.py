"""The table of the chosen hyperparameter values, with the results of all candidates."""

from pathlib import Path

import pandas as pd

from fedlocal.report.analysis.caveats import CAVEATS, Caveat, format_caveat_names, format_marks
from fedlocal.report.analysis.tuning import TuningResult, is_test_metric, list_choice_caveats
from fedlocal.report.choices import Choice, Criterion, Trial
from fedlocal.report.overrides import list_varied_keys
from fedlocal.report.printing import DisplayNames
from fedlocal.report.runs import Group
from fedlocal.report.selection.stored_warnings import is_private_run
from fedlocal.report.tabular.paper_table import (
    Column,
    PaperTable,
    assemble_table,
    build_setting_columns,
)
from fedlocal.report.tabular.ranking import append_marks, explain_marks
from fedlocal.report.tabular.tables import format_cell, write_csv

CHOSEN_VALUES = "chosen_values"


def build_chosen_table(
    tuning: TuningResult, names: DisplayNames, with_candidates: bool = True
) -> PaperTable:
    """Build a table with a row for each choice."""
    groups, choices = zip(*_list_choices(tuning), strict=True)
    rows = [group.settings for group in groups]
    columns = build_setting_columns(rows, list_varied_keys(rows), names)
    no_bold = [False] * len(rows)

    def format_choice(key: str, choice: Choice) -> str:
        is_edge = key in choice.edge_keys
        caveats = [x for x in list_choice_caveats(choice) if is_edge or x is not Caveat.GRID_EDGE]
        value = names.format_value(key, choice.best.values.get(key, ""))
        return append_marks(value, format_marks(caveats))

    keys = [*dict.fromkeys(key for choice in choices for key in choice.best.values)]
    for key, heading in names.format_keys(keys).items():
        columns.append(Column(heading, [format_choice(key, one) for one in choices], no_bold))
    if with_candidates:
        tried = [_describe_trials(choice, names) for choice in choices]
        columns.append(Column("candidates", tried, no_bold))
    table = assemble_table(columns)
    return table._replace(notes=[*describe_tuning(tuning, names), *explain_marks(table.texts)])


def describe_tuning(tuning: TuningResult, names: DisplayNames) -> list[str]:
    """Return the notes that say how the values of a table were chosen."""
    if not tuning.criteria:
        return []
    keys = " and ".join(names.format_keys([*tuning.best_values[0]]).values())
    criteria = ", or ".join(_describe_criterion(one, names) for one in tuning.criteria)
    notes = [
        f"Each result uses the {keys} with {criteria}{' on other seeds' * tuning.has_fresh_seeds}."
    ]
    if not all(choice.criterion for _, choice in _list_choices(tuning)):
        notes.append("Some results had only one candidate, and are not tuned.")
    if not tuning.has_fresh_seeds and any(is_test_metric(one.metric) for one in tuning.criteria):
        notes.append("This selection used test examples, so the results are optimistically biased.")
    if tuning.has_other_clock and any(one.target is not None for one in tuning.criteria):
        notes.append("The tuning runs keep the times of the sweep's own clock.")
    if tuning.has_fresh_seeds and any(is_private_run(one.runs[0]) for one in tuning.groups):
        notes.append("No epsilon includes the privacy cost of the tuning runs.")
    return notes


def write_chosen_table(tuning: TuningResult, names: DisplayNames, folder: Path) -> None:
    """Write the table as .md and .tex, and a .csv file with a row for each candidate."""
    for kind in ("md", "tex"):
        # The candidates would not fit a page.
        table = build_chosen_table(tuning, names, with_candidates=kind == "md")
        table.write(folder / f"{CHOSEN_VALUES}.{kind}")
    rows = [
        group.settings
        | trial.values
        | {
            "chosen": trial is choice.best,
            "metric": choice.criterion and choice.criterion.metric,
            "score": trial.score,
            "seconds_to_target": trial.seconds,
            "diverged_runs": trial.diverged,
            CAVEATS: format_caveat_names(list_choice_caveats(choice) * (trial is choice.best)),
        }
        for group, choice in _list_choices(tuning)
        for trial in choice.trials
    ]
    write_csv(pd.DataFrame(rows, dtype=object), folder / f"{CHOSEN_VALUES}.csv")


def _list_choices(tuning: TuningResult) -> list[tuple[Group, Choice]]:
    pairs = zip(tuning.groups, tuning.choices, strict=True)
    return [(group, choice) for group, choices in pairs for choice in choices]


def _describe_criterion(criterion: Criterion, names: DisplayNames) -> str:
    metric = names.format_metric(criterion.metric)
    if criterion.target is None:
        return f"the best {metric}"
    level = names.format_metric_value(criterion.metric, criterion.target)
    return f"the shortest time to a {metric} of {level}"


def _describe_trials(choice: Choice, names: DisplayNames) -> str:
    """Return a text such as "0.1: 0.91; 0.3: diverged"."""
    if (criterion := choice.criterion) is None:
        return "only one"

    def describe(trial: Trial) -> str:
        if trial.diverged or trial.score is None:
            return "diverged"
        if trial.seconds is not None:
            return f"{format_cell(trial.seconds)} s"
        score = format_cell(trial.score * names.get_display_factor(criterion.metric))
        return score if criterion.target is None else f"missed at {score}"

    return "; ".join(
        f"{', '.join(value or 'none' for value in one.values.values())}: {describe(one)}"
        for one in choice.trials
    )
