"""Contents of a report on finished runs, before they are drawn or written."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from fedlocal.report.analysis import metrics, tuning
from fedlocal.report.analysis.clocks import describe_time_source, retime_runs
from fedlocal.report.analysis.points import Point, average_last_evaluations, describe_reading
from fedlocal.report.analysis.predictions import split_groups_by_test_client
from fedlocal.report.analysis.results import (
    TARGET_COSTS,
    Results,
    Target,
    choose_target_accuracy,
    find_common_target,
    list_budget_notes,
)
from fedlocal.report.choices import Choice
from fedlocal.report.figures.heat_maps import choose_heat_map_keys, choose_heat_map_metric
from fedlocal.report.figures.layout import FigureOptions, Palette, build_palette
from fedlocal.report.names import DisplayNames, name_own_methods, parse_labels
from fedlocal.report.notes import protocols
from fedlocal.report.notes import runs as run_notes
from fedlocal.report.notes.weights import mark_equal_weights
from fedlocal.report.planned import Plans, has_several_lengths, load_plans
from fedlocal.report.runs import FinishedRun, add_to_summary
from fedlocal.report.selection import baselines, versions
from fedlocal.report.selection.columns import (
    ComparisonKeys,
    list_stated_keys,
    mark_per_strategy_keys,
    split_comparison_keys,
)
from fedlocal.report.selection.gaps import Gap, note_gaps, place_gaps
from fedlocal.report.selection.groups import (
    Group,
    add_selected_conditions,
    group_runs,
    list_settings,
    mark_missing_runs,
)
from fedlocal.report.settings import REPEAT
from fedlocal.report.tabular.published import PublishedComparison, compare_with_published
from fedlocal.settings.overrides import is_under_any_key

AUTOMATIC_TARGET = (
    "the best accuracy that at least half of the configurations reach with all their seeds, rounded"
    " down to a whole percent"
)


class ReportOptions(NamedTuple):
    """The options of `fedlocal-report` that determine a report's contents.

    Attributes:
        heat: "KEY,KEY" of the heat map's rows and columns.
        metric: Final metric that the heat map shows.
        target: Target accuracy; None chooses one.
        clock: Settings such as latency and bandwidth with which the simulated times are recomputed.
        best: Hyperparameters whose best values are selected for each method.
        by: Metric for that selection; None for a validation metric.
        labels: Display names, each "NAME=TEXT".
        compared: Keys that identify the compared methods, such as `strategy`.
        requested: Further keys that options name, which get a column if they vary.
        palette: The colors of the methods; None assigns them to those of the report's runs.
        point: The point at which the runs have been read; None for their ends.
        last: The number of last evaluations whose mean replaces the final values.
        gaps: The jobs and cells without a result.
        choices: What decided the tuned values of each run, by its folder; None for the plans' own.
    """

    heat: str | None = None
    metric: str | None = None
    target: float | None = None
    clock: dict[str, Any] | None = None
    best: Sequence[str] = ()
    by: str | None = None
    labels: Sequence[str] = ()
    compared: Sequence[str] = ()
    requested: Sequence[str] = ()
    palette: Palette | None = None
    point: Point | None = None
    last: int | None = None
    gaps: Sequence[Gap] = ()
    choices: Mapping[Path, Choice] | None = None


@dataclass(frozen=True)
class Report:
    """The runs of a report, with what its tables and figures need.

    Attributes:
        options: The user's options.
        runs: All runs, with recomputed simulated times if the user gave clock options.
        groups: Runs by configuration.
        empty_rows: The configurations that have no run to show.
        tuned_keys: The keys whose values `tune=` or `--best` has chosen for each group.
        has_tuning_runs: Whether other runs than those of the groups have decided these values.
        target: The target for the costs; None without a test accuracy.
        target_reason: Text that says how the target was chosen.
        heat_map_keys: Keys of the heat map's rows and columns; None if no map is drawn.
        metric: Metric of the heat map.
        figure_options: Display names, colors, and the compared settings.
        notes: Caveats for comparing the runs.
    """

    options: ReportOptions
    runs: list[FinishedRun]
    groups: list[Group]
    empty_rows: list[Group]
    tuned_keys: list[str]
    has_tuning_runs: bool
    target: Target | None
    target_reason: str
    heat_map_keys: tuple[str, str] | None
    metric: str
    figure_options: FigureOptions
    notes: list[str]

    @property
    def names(self) -> DisplayNames:
        """The display names."""
        return self.figure_options.names

    @property
    def has_stated_target(self) -> bool:
        """True if the user has set the target, which then ranks the configurations."""
        return self.target is not None and self.target_reason != AUTOMATIC_TARGET

    @cached_property
    def implied_keys(self) -> list[str]:
        """The keys that only follow from the shown or the tuned settings."""
        shown = (*self.groups[0].settings, *self.tuned_keys)
        return [key for key in self.groups[0].all_settings if key not in shown]

    @cached_property
    def run_keys(self) -> list[str]:
        """The settings in the table of runs."""
        keys = dict.fromkeys([*list_stated_keys(self.runs), *self.groups[0].all_settings])
        return [key for key in keys if key != REPEAT]

    @cached_property
    def displayed_groups(self) -> list[Group]:
        """The groups to display, repeated for each value of a key that does not affect them."""
        return baselines.repeat_groups_over_ignored_keys(self.groups)

    @cached_property
    def published_comparisons(self) -> list[PublishedComparison]:
        """Comparisons of the groups with the published results that their recipes state."""
        return compare_with_published(self.groups)

    @cached_property
    def warnings(self) -> list[str]:
        """Each distinct warning that the runs have stored, with its runs."""
        return run_notes.list_warnings(self.runs)

    @cached_property
    def comparability_notes(self) -> list[str]:
        """Notes under every table, on ineffective keys and on unequal code, data or protocols."""
        return self._list_comparability_notes(with_length=True)

    @cached_property
    def ranking_notes(self) -> list[str]:
        """Notes under the ranking, in which the lengths of the runs are a result."""
        notes = self._list_comparability_notes(with_length=False)
        return [*notes, *run_notes.note_privacy_cost_of_choice(self.runs)]

    @property
    def run_table_notes(self) -> list[str]:
        """Notes under the table of runs, with the privacy cost of selecting one run."""
        return [*self.comparability_notes, *run_notes.note_privacy_cost_of_choice(self.runs)]

    def split_keys(self, groups: Sequence[Group]) -> ComparisonKeys:
        """Return the keys of the methods and of the conditions among these groups."""
        return split_comparison_keys(list_settings(groups), self.figure_options.compared)

    def _list_comparability_notes(self, with_length: bool) -> list[str]:
        groups = self.displayed_groups
        keys = self.split_keys(groups)
        return [
            *run_notes.note_exact_measurements(self.runs),
            *describe_reading(self.options.point, self.options.last),
            *note_gaps(self.options.gaps, [*self.groups, *self.empty_rows]),
            *run_notes.note_best_rounds(self.runs),
            *run_notes.note_grown_losses(self.runs),
            *run_notes.note_lost_clients(self.runs),
            *run_notes.note_superseded_rules(self.groups),
            *protocols.note_unapplied_keys(self.runs),
            *protocols.note_identical_weights(self.runs),
            *list_budget_notes(self.runs),
            *run_notes.note_provenance([group for group in self.groups if group.is_finished]),
            *protocols.note_unequal_conditions(list_settings(groups), keys, self.names),
            *protocols.note_unequal_training(
                [x for x in groups if x.is_finished], keys, self.names, with_length
            ),
            *run_notes.note_dense_broadcasts(self.runs, self.names),
            *run_notes.note_update_shares(self.runs),
        ]


def build_report(runs: list[FinishedRun], options: ReportOptions, percent: bool = False) -> Report:
    """Group the runs by configuration, and collect a report's notes; write no files.

    With `percent`, accuracies and similar fractions are displayed in percent.

    Raises:
        ValueError: An option does not fit the runs; the message lists the valid values.
    """
    palette = options.palette or build_palette(runs)
    plans = load_plans(run.folder for run in runs)
    runs, notes = _prepare_runs(runs, options, plans)
    runs, compared, length_notes = versions.mark_original_lengths(runs, options.compared)
    choices = tuning.read_stored_choices(plans) if options.choices is None else options.choices
    tuned_keys = tuning.list_tuned_keys(runs, plans, choices)
    runs, rule_keys = versions.mark_superseded_rules(runs, options.best)
    uncapped, limit_notes = baselines.list_baselines_under_their_jobs(runs), []
    if not any(map(has_several_lengths, plans.values())):
        uncapped, limit_notes = versions.drop_unused_round_limits(uncapped)
    notes += length_notes + limit_notes
    requested = [*options.requested, *compared, *rule_keys]
    groups = group_runs(uncapped, requested, [*tuned_keys, *options.best])
    compared = add_selected_conditions(groups, compared)
    names = _build_display_names(runs, groups, options.labels, percent)
    if options.best and not all(group.is_finished for group in groups):
        notes.append("--best leaves out the unfinished runs")
    groups, tuned_keys, has_tuning_runs = _apply_tuning(groups, tuned_keys, choices, options)
    groups, empty_rows = place_gaps(groups, options.gaps, tuned_keys)
    groups, missing_notes = mark_missing_runs(mark_equal_weights(groups))
    notes += missing_notes + tuning.list_tuning_notes(groups, tuned_keys, has_tuning_runs)
    rows = list_settings(baselines.repeat_groups_over_ignored_keys(groups))
    notes += protocols.note_unequal_schedules(rows, split_comparison_keys(rows, compared))
    heat_keys, heat_notes = choose_heat_map_keys(groups, names, options.heat)
    notes = [
        *run_notes.note_mixed_datasets(runs),
        *run_notes.note_unequal_train_sizes(runs),
        *notes,
        *heat_notes,
        *run_notes.note_scoring(runs),
        *run_notes.note_measured_times(runs),
        *run_notes.note_free_batches(runs),
    ]
    target, reason = _choose_target([x for x in groups if x.is_finished] or groups, options.target)
    metric = choose_heat_map_metric(groups, options.metric)
    design = FigureOptions(names=names, compared=compared, palette=palette)
    return Report(
        options,
        runs,
        groups,
        empty_rows,
        tuned_keys,
        has_tuning_runs,
        target,
        reason,
        heat_keys,
        metric,
        design,
        notes,
    )


def _prepare_runs(
    runs: list[FinishedRun], options: ReportOptions, plans: Plans
) -> tuple[list[FinishedRun], list[str]]:
    """Give the runs their reported scores and times, and mark their versions; also return notes."""
    if options.last is not None:
        runs = [average_last_evaluations(run, options.last) for run in runs]
    selected = (metrics.read_selected_scores(run.summary, run.history) for run in runs)
    runs = [*map(add_to_summary, runs, selected, strict=True)]
    runs = [*map(baselines.hide_derived_keys, runs)]
    clock_notes = list[str]()
    if options.clock:
        runs, clock_notes = retime_runs(runs, options.clock)
    runs, metric_notes = metrics.drop_incomparable_metrics(mark_per_strategy_keys(runs))
    records = versions.load_records(runs)
    runs = versions.mark_stale_runs(versions.mark_code_versions(runs, records), records, plans)
    runs, data_notes = versions.mark_data_versions(runs)
    return runs, clock_notes + metric_notes + data_notes


def _apply_tuning(
    groups: list[Group], keys: Sequence[str], choices: Mapping[Path, Choice], options: ReportOptions
) -> tuple[list[Group], list[str], bool]:
    """Return the chosen groups, the tuned keys, and whether `tune=` chose instead of `--best`."""
    keys = [key for key in groups[0].settings if is_under_any_key(key, keys)]
    if keys and (merged := tuning.apply_stored_choices(groups, keys, choices)):
        if options.by or not {*keys} >= {*options.best}:
            raise ValueError(
                f"tune= has already chosen {' and '.join(keys)} on other seeds; leave out --best,"
                " or tune further keys with resume=DIR tune=KEY"
            )
        return merged, keys, True
    if options.best:
        groups = tuning.select_best_hyperparameters(groups, options.best, options.by)
    return groups, [*options.best], False


def _build_display_names(
    runs: list[FinishedRun], groups: list[Group], label_arguments: Sequence[str], percent: bool
) -> DisplayNames:
    names = name_own_methods(runs)
    allowed = {*names.own_methods, *names.own_methods.values(), *metrics.AXES, *TARGET_COSTS}
    if label_arguments:
        allowed.update(Results(groups).list_measures(None))
        parts = list_settings(split_groups_by_test_client(groups))
        for row in (*parts, *(group.all_settings for group in groups)):
            allowed.update(row, row.values(), (key.rpartition(".")[2] for key in row))
    return replace(
        names,
        custom_labels=parse_labels(label_arguments, allowed),
        percent=percent,
        standardized=metrics.find_standardized_columns(run.summary for run in runs),
        time_kind=describe_time_source(runs),
    )


def _choose_target(groups: list[Group], requested: float | None) -> tuple[Target | None, str]:
    """Return the target of `--target`, else of the runs' goal, else an automatic one; and why."""
    automatic = choose_target_accuracy(groups)
    if requested is not None:
        if automatic is None:
            raise ValueError(
                "--target needs a test accuracy, and no run has one in all of its seeds"
            )
        if not 0 < requested <= 1:
            raise ValueError(
                f"--target must be a fraction in (0, 1], got {requested:g}; 0.9 is 90 %"
            )
        return automatic._replace(value=requested), "given with --target"
    # A run that ended at its goal might have reached more.
    goal = find_common_target(groups)
    has_accuracy = automatic is not None or any(group.diverged for group in groups)
    is_accuracy = goal and goal.metric == metrics.choose_accuracy_metric(groups)
    if goal and (not is_accuracy or (goal.value and has_accuracy)):
        return goal, "goal.target of the runs"
    return automatic, AUTOMATIC_TARGET
