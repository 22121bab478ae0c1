"""The tables of a report's runs, groups, costs, clients and chosen values, and of a paper."""

from collections.abc import Container, Sequence
from dataclasses import replace
from math import inf, isnan
from typing import NamedTuple

from fedlocal.report.analysis.clocks import describe_downloads
from fedlocal.report.analysis.metrics import (
    Row,
    describe_seeds_and_folds,
    get_final_metric,
    list_costs,
)
from fedlocal.report.analysis.predictions import (
    CLIENT,
    SCORES,
    compute_classification_metrics,
    list_prediction_metrics,
    split_groups_by_test_client,
)
from fedlocal.report.analysis.results import (
    TARGET_COSTS,
    Measure,
    Results,
    get_metric_direction,
    has_stopped_at_target,
    summarize_cost,
)
from fedlocal.report.analysis.tuning import collect_choice_caveats, is_test_metric, list_criteria
from fedlocal.report.choices import Choice, Criterion, Trial
from fedlocal.report.disclosure import is_private_run
from fedlocal.report.names import DEFAULT_NAMES, DisplayNames
from fedlocal.report.notes.protocols import note_implied_keys, note_repeated_groups
from fedlocal.report.report import Report
from fedlocal.report.selection.columns import (
    ComparisonKeys,
    list_varied_keys_without_name,
    split_comparison_keys,
)
from fedlocal.report.selection.groups import Caveat, Group, list_runs, list_settings
from fedlocal.report.settings import (
    SCHEDULED_FOR,
    Settings,
    get_row_values,
    group_rows,
    list_varied_keys,
)
from fedlocal.report.tabular.columns import (
    UNITS,
    build_result_column,
    build_setting_columns,
    choose_measure_unit,
    explain_deviations,
    format_number,
    rank_cells,
)
from fedlocal.report.tabular.comparison import (
    build_comparison_table,
    compare_methods,
    tabulate_comparisons,
)
from fedlocal.report.tabular.csv_files import (
    CAVEATS,
    format_caveat_names,
    format_seeds,
    list_result_columns,
)
from fedlocal.report.tabular.table import Cell, Column, Table, build_cell, format_marks, list_breaks
from fedlocal.utils.checks import did_you_mean

UNRANKED_COLUMNS = ("round", "local_steps", "tokens", "wall_seconds", "lr", "period")
CLIENT_NOTES = (
    "n is the number of test examples.",
    "The test examples of the folds are pooled; scores are means over seeds.",
    "The interval of the AUC (95%, DeLong) reflects the sampling of test examples, or of their"
    " groups (Obuchowski), with the models held fixed.",
)


class PaperTables(NamedTuple):
    """The results for a paper; with `--compare` also their differences, and those as CSV rows."""

    results: Table
    comparison: Table | None = None
    differences: Sequence[Row] = ()


def build_run_table(report: Report) -> Table:
    """Build a table with the settings and final results of each run."""
    groups = [Group(run.label, {}, (run,)) for run in report.runs]
    rows = [{"run": group.label} | _read_settings(group, report.run_keys) for group in groups]
    results = Results(groups)
    measures = _list_result_measures(groups)
    names = _name_last_round(report)
    units = (choose_measure_unit(results, one, measures, names) for one in measures)
    columns = [*map(build_result_column, units, map(results.summarize, measures), strict=True)]
    table = Table(build_setting_columns(rows, [*rows[0]], names), columns)
    return table.add_notes(table.explain_marks())


def build_group_table(report: Report) -> Table:
    """Build a table with all final results of each configuration."""
    groups = report.displayed_groups
    rows = [*groups, *report.empty_rows]
    names = _name_last_round(report)
    extra = [_read_settings(group, report.tuned_keys) for group in rows]
    for row, group in zip(extra, rows, strict=True):
        row.update(n=str(group.size), seeds=format_seeds(group))
    measures = _list_result_measures(groups)
    keys = report.split_keys(rows)
    table = _build_sweep_table(rows, measures, keys, names, (), extra, UNRANKED_COLUMNS)
    return table.add_notes(_explain_rows(report))


def build_cost_table(report: Report, costs: Sequence[Measure]) -> Table:
    """Build a table of costs to targets, in which values of H compete, and the cheapest is first.

    The rows of each condition are sorted by the bytes to each target in turn, the report's first.
    """
    groups = report.groups
    method_keys, conditions = report.split_keys(groups)
    method_keys = ["H"] * ("H" in conditions) + method_keys
    keys = ComparisonKeys([], [key for key in conditions if key != "H"])
    levels = {cost.target for cost in costs if cost.target}
    targets = sorted(levels, key=lambda target: (target != report.target, -target.value))

    def list_bytes(group: Group) -> list[float]:
        means = (summarize_cost(group, target, "bytes").mean for target in targets)
        return [inf if isnan(mean) else mean for mean in means]

    blocks = keys.group_by_condition(list_settings(groups))
    groups = [x for block in blocks for x in sorted((groups[at] for at in block), key=list_bytes)]
    extra = [_read_settings(group, [*method_keys, *report.tuned_keys]) for group in groups]
    return _build_sweep_table(groups, costs, keys, report.names, extra=extra)


def build_client_table(report: Report, groups: list[Group]) -> tuple[Table, list[Row]]:
    """Return the table and the CSV rows of groups that are split by their test clients."""
    keys = split_comparison_keys(list_settings(groups))
    blocks = keys.group_by_condition(list_settings(groups))
    groups = [groups[at] for block in blocks for at in block]
    rows = list_settings(groups)
    names = report.names
    scores = [*map(compute_classification_metrics, groups)]
    rivals = report.split_keys(groups).group_by_condition(rows)
    columns = [Column.from_texts("n", (str(one["examples"]) for one in scores))]
    for metric in (metric for metric in SCORES if not all(isnan(one[metric]) for one in scores)):
        texts = [_format_score(one, metric, names.get_display_factor(metric)) for one in scores]
        # The printed score pools the folds, whereas an interval needs the score of each.
        pairs = zip(Results(groups).summarize(Measure(metric)), scores, strict=True)
        samples = [sample._replace(mean=one[metric]) for sample, one in pairs]
        cells = rank_cells(texts, samples, get_metric_direction(metric, groups), rivals)
        columns.append(Column(names.format_heading(metric), cells))
    settings = build_setting_columns(rows, [*keys.conditions, *keys.method_keys], names)
    table = Table(settings, columns, CLIENT_NOTES, list_breaks(blocks) * (len(blocks) < len(rows)))
    numbers = [
        {k: v for k, v in group.all_settings.items() if k in row or k in report.implied_keys}
        | row
        | {key: None if isnan(value) else value for key, value in one.items()}
        for group, row, one in zip(groups, rows, scores, strict=True)
    ]
    return table.add_notes([*table.explain_marks(), *report.comparability_notes]), numbers


def build_paper_tables(
    report: Report,
    columns: Sequence[str] = (),
    pivot_keys: Sequence[str] = (),
    baseline_name: str | None = None,
) -> PaperTables:
    """Build the table of results and, with `--compare`, the table of pairwise differences.

    Args:
        report: The report, with the compared settings and the display names.
        columns: Metrics and further settings to show. The default is the accuracies (or else a
            loss), the bytes and the simulated time; with `pivot_keys`, only the main metric. Runs
            that have stopped at a target show their costs to it.
        pivot_keys: Settings whose values become columns instead of rows, or `client`.
        baseline_name: The method that all others are compared with; None for the best one.

    Raises:
        ValueError: An option does not fit the runs.
    """
    groups = report.displayed_groups
    names = report.names
    results = Results(groups)
    published = [one.result.metric for one in report.published_comparisons]
    published = [key for key in published if key in results.final_values]
    scores = [*dict.fromkeys(published + results.default_metrics)]
    costs = [key for key in list_costs(groups) if key not in UNRANKED_COLUMNS]
    all_rows = [*groups, *report.empty_rows]
    if CLIENT in pivot_keys and CLIENT not in groups[0].settings:
        results = Results(groups := _split_results_by_client(groups, columns))
        all_rows = groups
        scores = ["auc" if "auc" in results.prediction_metrics else "accuracy"]
    elif report.has_stated_target and any(map(has_stopped_at_target, list_runs(groups))):
        # The final scores of such runs say only how far their last round has passed the target.
        scores, costs = ["seconds"], ["rounds", "bytes"]
    settings = list_settings(all_rows)
    varied = dict.fromkeys(list_varied_keys(settings) + list_varied_keys_without_name(settings))
    if unknown := [key for key in report.figure_options.compared if key not in varied]:
        listed = ", ".join(varied) or "none does"
        raise ValueError(f"--compare must be a setting that varies ({listed}); got {unknown[0]}")
    keys = report.split_keys(all_rows)
    available = results.list_measures(report.target)
    # The setting `lr` is meant, and not the last logged rate.
    hidden = {*report.implied_keys, *report.tuned_keys} - TARGET_COSTS.keys()
    asked = [key for key in columns if key not in available or key in hidden]
    if unknown := [key for key in asked if not any(run.get_setting(key) for run in report.runs)]:
        near = did_you_mean(unknown[0], [*available, *report.run_keys])
        listed = f"{', '.join(available)}, or keys of the runs' configurations"
        raise ValueError(f"--columns must be among {listed}; got {unknown[0]}{near}")
    measures = [available[key] for key in columns if key not in asked]
    defaults = [available[key] for key in (scores[:1] if pivot_keys else scores + costs)]
    shown = [*report.tuned_keys * (not pivot_keys), *asked]
    extra = [_read_settings(group, shown) for group in all_rows]
    table = _build_sweep_table(all_rows, measures or defaults, keys, names, pivot_keys, extra)
    # The privacy cost of a choice counts the runs that `--best` has left out, too.
    notes = [*_explain_rows(report, asked), *report.run_table_notes]
    if not report.figure_options.compared:
        return PaperTables(table.add_notes(notes))
    finished = Results([group for group in groups if group.is_finished])
    measures = measures or [available[key] for key in scores[:1]]
    comparisons = compare_methods(finished, measures, keys, baseline_name)
    differences = build_comparison_table(comparisons, finished, keys, names).add_notes(notes)
    rows = tabulate_comparisons(comparisons, keys, report.implied_keys)
    return PaperTables(table.add_notes(notes), differences, rows)


def _name_last_round(report: Report) -> DisplayNames:
    """Return names that tell the result `round` from the setting `rounds`."""
    labels = {"round": "last round", **report.names.custom_labels}
    return replace(report.names, custom_labels=labels)


def _list_result_measures(groups: Sequence[Group]) -> list[Measure]:
    runs = list_runs(groups)
    keys = list_result_columns(runs)
    return [Measure(key) for key in keys if any(get_final_metric(x, key) is not None for x in runs)]


def _read_settings(group: Group, keys: Sequence[str]) -> Settings:
    """Return a group's values of any keys; "or" joins those that differ between its runs."""
    if not group.runs:
        return {key: group.all_settings.get(key, "") for key in keys}
    values = {key: dict.fromkeys(run.get_setting(key) for run in group.runs) for key in keys}
    return {key: " or ".join(some) for key, some in values.items()}


def _explain_rows(report: Report, shown_keys: Sequence[str] = ()) -> list[str]:
    """Return the notes on extended, unfinished and tuned runs, and on settings without a column."""
    notes = list[str]()
    if SCHEDULED_FOR in report.split_keys(report.displayed_groups).conditions:
        notes.append(f"{SCHEDULED_FOR}: the run keeps the schedule of the length it began with.")
    if not all(group.is_finished for group in report.groups):
        notes.append("Unfinished runs are shown at their last evaluation, and are not compared.")
    hidden = (key for key in report.implied_keys if key not in shown_keys)
    return [
        *notes,
        *describe_tuning(report),
        *note_implied_keys(report.groups, hidden, report.names),
    ]


def _split_results_by_client(groups: list[Group], columns: Sequence[str]) -> list[Group]:
    parts = split_groups_by_test_client(groups)
    scores = list_prediction_metrics(groups)
    if len({part.settings[CLIENT] for part in parts}) < 2:
        raise ValueError(
            "--across client needs classification runs that are tested on each of 2 to 20 clients"
            " and store predictions.npz; run with evaluate.clients=true. For a regression, each"
            " run's clients.csv has the scores of its clients"
        )
    if unknown := [key for key in columns if key not in (*scores, *groups[0].all_settings)]:
        raise ValueError(f"--across client has the columns {', '.join(scores)}, got {unknown[0]}")
    return parts


def _format_score(scores: dict[str, float], metric: str, factor: int) -> str:
    """Format a score of predictions, in percent if `factor` is 100; an AUC gets its interval."""
    if isnan(scores[metric]):
        return "-"
    if factor != 1:
        return f"{factor * scores[metric]:.1f}"
    if metric == "auc" and not isnan(scores["auc_low"]):
        return "{auc:.3f} [{auc_low:.3f}, {auc_high:.3f}]".format(**scores)
    return f"{scores[metric]:.{2 if metric == 'calibration_slope' else 3}f}"


def _build_sweep_table(
    groups: Sequence[Group],
    measures: Sequence[Measure],
    keys: ComparisonKeys,
    names: DisplayNames = DEFAULT_NAMES,
    pivot_keys: Sequence[str] = (),
    extra: Sequence[Settings] = (),
    unranked: Container[str] = (),
) -> Table:
    """Build a table of results, with the best of each condition in bold.

    Args:
        groups: The groups. Those without runs come last, and show only their marks.
        measures: What the columns show.
        keys: Keys of the methods, and of the conditions within which they are ranked.
        names: Display names.
        pivot_keys: Settings with a column for each of their values.
        extra: Further settings of each group, which get columns but affect no ranking.
        unranked: The measures in which no value is the best.

    Raises:
        ValueError: A pivot key does not vary.
    """
    results = Results([group for group in groups if group.runs])
    empty = [Cell("-", format_marks(group.caveats)) for group in groups if not group.runs]
    varied = [*keys.conditions, *keys.method_keys]
    if unknown := [key for key in pivot_keys if key not in varied]:
        listed = ", ".join(varied)
        raise ValueError(f"--across must be settings that vary ({listed}); got {unknown[0]}")
    blocks = keys.group_by_condition(list_settings(groups))
    rows = [{key: group.settings[key] for key in varied} for group in groups]
    rows = [more | row for more, row in zip(extra, rows, strict=True)] if extra else rows
    row_keys = [key for key in dict.fromkeys([*varied, *rows[0]]) if key not in pivot_keys]
    ordered = [at for block in blocks for at in block]
    positions = [(get_row_values(row, row_keys), get_row_values(row, pivot_keys)) for row in rows]
    places = {positions[at]: at for at in ordered}
    lines = [dict(zip(row_keys, x, strict=True)) for x in dict.fromkeys(line for line, _ in places)]
    sections = group_rows(lines, [key for key in keys.conditions if key in row_keys]).values()
    lines = [lines[at] for section in sections for at in section]
    pivot_blocks = ComparisonKeys([], [*pivot_keys]).group_by_condition(rows)
    pivots = [rows[block[0]] for block in pivot_blocks]
    levels = [names.format_each_setting(row, pivot_keys) for row in pivots]
    columns = list[Column]()
    notes = list[str]()
    for measure in measures:
        whole = build_result_column(
            choose_measure_unit(results, measure, measures, names),
            results.summarize(measure),
            0 if measure.name in unranked else get_metric_direction(measure.name, groups),
            [[at for at in block if groups[at].runs] for block in blocks],
            is_cost=measure.name in UNITS or measure.target is not None,
        )
        all_cells = [*whole.cells, *empty]
        has_title = len(measures) > 1 or not pivot_keys
        notes = [f"Shown: {whole.heading}."] * (not has_title)
        for pivot, titles in zip(pivots, levels, strict=True):
            values = get_row_values(pivot, pivot_keys)
            found = (places.get(((*line.values(),), values)) for line in lines)
            cells = [Cell("-") if at is None else all_cells[at] for at in found]
            headings = [whole.heading] * has_title + titles
            # A method's name may stand for several keys, which leaves its column fewer headings.
            path = (*headings, *[""] * (max(map(len, levels)) - len(titles)))
            columns.append(Column(", ".join(headings), cells, path if len(path) > 1 else ()))
    breaks = list_breaks([*sections]) if len(sections) < len(lines) else []
    table = Table(build_setting_columns(lines, row_keys, names), columns, notes, breaks)
    return table.add_notes(_explain_table(table, results, measures, keys.conditions, names))


def _explain_table(
    table: Table,
    results: Results,
    measures: Sequence[Measure],
    conditions: Sequence[str],
    names: DisplayNames,
) -> list[str]:
    """Return the notes on ±, bold type, marks, missed targets and repeated rows."""
    repeats = describe_seeds_and_folds(results.groups)
    notes = explain_deviations(table, repeats)
    if table.has_bold_cells:
        labels = [*names.format_keys(conditions).values()]
        listed = " and ".join(filter(None, [", ".join(labels[:-1]), *labels[-1:]]))
        # "Each" cannot precede a plural, such as "epochs".
        each = " for each " + "value of " * any(label.endswith("s") for label in labels)
        notes.append(f"Bold: the best {'mean' if repeats else 'value'}{listed and each + listed}.")
    notes += table.explain_marks()
    costs = [measure for measure in measures if measure.target is not None]
    if any(sample.text for cost in costs for sample in results.summarize(cost)):
        notes.append("If some runs miss the target, the cell shows how many runs reach it.")
    if any(cost.name == "seconds" for cost in costs):
        notes += describe_downloads(list_runs(results.groups))
    return notes + note_repeated_groups(results.groups, names)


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
        return f"the shortest time until the {metric} reaches {level}"

    keys = " and ".join(names.format_keys(report.tuned_keys).values())
    seeds = " on other seeds" * report.has_tuning_runs
    notes = [f"Each result uses the {keys} with {', or '.join(map(describe, criteria))}{seeds}."]
    choices = [choice for group in report.groups for choice in group.choices]
    if any(x.criterion and x.criterion.target and x.best.seconds is None for x in choices):
        notes.append("Where no candidate reached the target, the best score has decided.")
    if not all(choice.criterion for choice in choices):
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
