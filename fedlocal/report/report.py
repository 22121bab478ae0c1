"""Contents of a report on finished runs, before they are drawn or written."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, NamedTuple

import pandas as pd

from fedlocal.report.analysis.budgets import list_budget_notes
from fedlocal.report.analysis.by_client import split_groups_by_test_client
from fedlocal.report.analysis.caveats import mark_missing_runs
from fedlocal.report.analysis.comparable import drop_incomparable_metrics
from fedlocal.report.analysis.comparison_keys import (
    list_unequal_schedule_notes,
    repeat_groups_over_ignored_keys,
    split_comparison_keys,
)
from fedlocal.report.analysis.dense_broadcast import list_dense_broadcast_notes
from fedlocal.report.analysis.file_units import find_standardized_columns
from fedlocal.report.analysis.final_metrics import FinalResults
from fedlocal.report.analysis.loss_growth import list_loss_growth_notes
from fedlocal.report.analysis.measured_seconds import (
    describe_time_source,
    has_measured_seconds,
    list_measured_time_notes,
)
from fedlocal.report.analysis.series import AXES, read_selected_scores
from fedlocal.report.analysis.swept_keys import (
    list_identical_weights_notes,
    list_unapplied_override_notes,
)
from fedlocal.report.analysis.target import (
    MetricTarget,
    choose_target_accuracy,
    find_common_metric_target,
    tabulate_target_costs,
    validate_target_accuracy,
)
from fedlocal.report.analysis.tuning import (
    TuningResult,
    read_stored_tuning,
    select_best_hyperparameters,
)
from fedlocal.report.analysis.unequal import (
    list_unequal_condition_notes,
    list_unequal_training_notes,
)
from fedlocal.report.analysis.update_shares import list_site_update_share_notes
from fedlocal.report.figures.heat_maps import (
    choose_default_heat_map_metric,
    choose_heat_map_keys,
    explain_skipped_heat_maps,
)
from fedlocal.report.figures.lines import DEFAULT_FIGURE_OPTIONS, FigureOptions
from fedlocal.report.figures.palette import Palette, build_palette
from fedlocal.report.method_names import find_custom_strategies
from fedlocal.report.overrides import (
    add_per_strategy_keys,
    flatten_config_to_strings,
    get_run_setting_text,
)
from fedlocal.report.printing import DisplayNames, read_strategy_display_names
from fedlocal.report.runs import FinishedRun, Group
from fedlocal.report.selection.baselines import (
    hide_derived_overrides,
    list_baselines_under_their_jobs,
)
from fedlocal.report.selection.conditions import (
    expose_differing_conditions,
    expose_method_names,
    expose_requested_keys,
)
from fedlocal.report.selection.groups import (
    group_runs,
    list_mixed_dataset_notes,
    list_seed_and_fold_mismatch_notes,
    list_tuning_privacy_cost_notes,
    list_unequal_train_size_notes,
    mark_data_versions,
    select_finished_groups,
)
from fedlocal.report.selection.lengths import (
    drop_unused_round_limits,
    tag_runs_with_schedule_length,
)
from fedlocal.report.selection.record_notes import (
    list_provenance_mismatch_notes,
    mark_code_versions,
)
from fedlocal.report.selection.scoring_notes import list_scoring_notes
from fedlocal.report.selection.stored_warnings import list_warnings
from fedlocal.report.selection.superseded_rules import (
    list_lost_client_notes,
    list_superseded_rule_notes,
    tag_runs_with_superseded_rules,
)
from fedlocal.report.tabular.published import PublishedComparison, compare_with_published
from fedlocal.report.tabular.tables import tabulate_groups, tabulate_runs

AUTOMATIC_TARGET = (
    "the best accuracy that at least half of the configurations reach with all their seeds, rounded"
    " down to a whole percent"
)


class ReportOptions(NamedTuple):
    """The options of `fedlocal-report` that determine a report's contents.

    Attributes:
        heat: "KEY,KEY" of the heat map's rows and columns.
        metric: Final metric that the heat map shows.
        target: Target accuracy for the time-to-accuracy table; None chooses one.
        clock: Settings such as latency and bandwidth with which the simulated times are recomputed;
            None keeps the recorded times.
        best: Hyperparameters whose best values are selected for each method.
        by: Metric for that selection; None for a validation metric.
        labels: Display names, each "NAME=TEXT".
        compared: Config keys that identify the compared methods, such as `strategy`.
        requested: Further keys that options name, which get a column even if nobody typed them.
        palette: The colors of the methods; None assigns them to those of the report's runs.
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


@dataclass(frozen=True)
class Report:
    """The runs of a report, with the data for its tables and figures.

    Attributes:
        runs: All runs, with recomputed simulated times if the user gave clock options.
        groups: Runs by configuration.
        run_table: Settings and final metrics of each run.
        group_table: Settings of each group, with the mean and deviation of its final metrics.
        target: Target accuracy for time-to-accuracy; None without a test accuracy.
        target_reason: Text that says how the target was chosen.
        target_table: Each group's cost of reaching the target; None without a target.
        heat_map_keys: Config keys of the heat map's rows and columns; None if no map is drawn.
        metric: Metric of the heat map.
        notes: Caveats for comparing the runs.
        figure_options: Display names, and the compared settings.
        tuning: The choices of `tune=` or `--best`, which determined `groups`; or None.
    """

    runs: list[FinishedRun]
    groups: list[Group]
    run_table: pd.DataFrame
    group_table: pd.DataFrame
    target: float | None
    target_reason: str
    target_table: pd.DataFrame | None
    heat_map_keys: tuple[str, str] | None
    metric: str
    notes: list[str]
    figure_options: FigureOptions = DEFAULT_FIGURE_OPTIONS
    tuning: TuningResult | None = None

    @property
    def has_stated_target(self) -> bool:
        """Return whether the user has set the target, which then ranks the configurations."""
        return self.target is not None and self.target_reason != AUTOMATIC_TARGET

    @cached_property
    def displayed_groups(self) -> list[Group]:
        """The groups to display, repeated for each value of a key that does not affect them."""
        return repeat_groups_over_ignored_keys(self.groups)

    @cached_property
    def heat_groups(self) -> list[Group]:
        """The groups for heat maps, with the keys that identify a method merged where possible."""
        return _relabel_heat_map_groups(self.groups, self.figure_options.names, self.heat_map_keys)

    @cached_property
    def published_comparisons(self) -> list[PublishedComparison]:
        """Comparisons of the groups with the published results that their recipes state."""
        return compare_with_published(self.groups)

    @cached_property
    def comparability_notes(self) -> list[str]:
        """Notes under every table, on ineffective keys and on unequal code, data or protocols."""
        return self._list_comparability_notes(with_length=True)

    @cached_property
    def ranking_notes(self) -> list[str]:
        """Notes under the ranking, in which the lengths of the runs are a result."""
        notes = self._list_comparability_notes(with_length=False)
        return notes + list_tuning_privacy_cost_notes(self.runs)

    def _list_comparability_notes(self, with_length: bool) -> list[str]:
        rows = [group.settings for group in self.displayed_groups]
        names = self.figure_options.names
        comparison_keys = split_comparison_keys(
            rows, [k for k in self.figure_options.compared if k in rows[0]]
        )
        finished = select_finished_groups(self.displayed_groups)
        return [
            *list_loss_growth_notes(self.runs),
            *list_lost_client_notes(self.runs),
            *list_superseded_rule_notes(self.groups),
            *list_unapplied_override_notes(self.runs),
            *list_identical_weights_notes(self.runs),
            *list_budget_notes(self.runs),
            *list_provenance_mismatch_notes(select_finished_groups(self.groups)),
            *list_unequal_condition_notes(self.displayed_groups, comparison_keys, names),
            *list_unequal_training_notes(finished, comparison_keys, names, with_length),
            *list_dense_broadcast_notes(self.runs, names),
            *list_site_update_share_notes(self.runs),
        ]

    @cached_property
    def warnings(self) -> list[str]:
        """Each distinct warning that the runs have stored, with its runs."""
        return list_warnings(self.runs)

    @property
    def run_table_notes(self) -> list[str]:
        """Notes under the table of runs, with the privacy cost of selecting one run."""
        return self.comparability_notes + list_tuning_privacy_cost_notes(self.runs)


def build_report(runs: list[FinishedRun], options: ReportOptions, percent: bool = False) -> Report:
    """Group the runs by configuration, and compute a report's tables and notes; write no files.

    With `percent`, accuracies and similar fractions are displayed in percent.

    Raises:
        ValueError: An option does not fit the runs; the message lists the valid values.
    """
    palette = options.palette or build_palette(runs)
    runs = [
        run._replace(summary=run.summary | read_selected_scores(run.summary, run.history))
        for run in runs
    ]
    runs, notes = _apply_clock_changes([*map(hide_derived_overrides, runs)], options.clock)
    runs, new_notes = drop_incomparable_metrics(add_per_strategy_keys(runs))
    notes = notes + new_notes
    runs, new_notes = mark_data_versions(mark_code_versions(runs))
    runs = expose_requested_keys(runs, options.requested)
    runs, compared = expose_differing_conditions(expose_method_names(runs), options.compared)
    runs, compared, schedule_notes = tag_runs_with_schedule_length(runs, compared)
    runs = tag_runs_with_superseded_rules(runs, options.best)
    uncapped, limit_notes = drop_unused_round_limits(list_baselines_under_their_jobs(runs))
    groups = group_runs(uncapped)
    notes += [*new_notes, *schedule_notes, *limit_notes]
    names = _build_display_names(options.labels, groups)
    standardized = find_standardized_columns(run.summary for run in runs)
    names = replace(
        names, percent=percent, standardized=standardized, time_kind=describe_time_source(runs)
    )
    if options.best and len(select_finished_groups(groups)) < len(groups):
        notes.append("--best leaves out the unfinished runs")
    tuned = _apply_tuning(groups, options)
    groups = mark_missing_runs(groups if tuned is None else tuned.groups)
    notes += list_seed_and_fold_mismatch_notes(groups)
    if tuned is not None:
        tuned = tuned._replace(groups=groups)
        notes += tuned.notes
    rows = [group.settings for group in repeat_groups_over_ignored_keys(groups)]
    notes += list_unequal_schedule_notes(
        rows, split_comparison_keys(rows, [key for key in compared if key in rows[0]])
    )
    heat_keys = choose_heat_map_keys(
        groups if options.heat else names.relabel_groups(groups), options.heat
    )
    heat_groups = _relabel_heat_map_groups(groups, names, heat_keys)
    is_automatic = options.heat is None
    if heat_keys is not None and (
        reason := explain_skipped_heat_maps(heat_groups, heat_keys, is_automatic)
    ):
        if options.heat is not None:
            raise ValueError(reason)
        heat_keys = None
        notes = [*notes, reason]
    target, reason = _choose_metric_target(select_finished_groups(groups) or groups, options.target)
    has_time_per_example = options.clock is not None and "seconds_per_example" in options.clock
    remarks = list_mixed_dataset_notes(runs) + list_unequal_train_size_notes(runs) + notes
    remarks += list_scoring_notes(runs) + list_measured_time_notes(runs)
    if any(run.summary.get("best_round") for run in runs):
        remarks.append("the scores of a run that selects a best round are those of that round")
    if not has_time_per_example:
        remarks += _list_batch_size_timing_notes(runs)
    return Report(
        runs,
        groups,
        tabulate_runs(runs),
        tabulate_groups(groups if tuned is None else tuned.groups_with_best_values),
        target,
        reason,
        None if target is None else tabulate_target_costs(groups, target),
        heat_keys,
        _choose_heat_map_metric(groups, options.metric),
        remarks,
        FigureOptions(names=names, compared=compared, palette=palette),
        tuned,
    )


def _apply_tuning(groups: list[Group], options: ReportOptions) -> TuningResult | None:
    """Return the choices of tuned sweeps, or else make those of `--best`; None without either."""
    if (stored := read_stored_tuning(groups)) is None:
        return (
            select_best_hyperparameters(groups, options.best, options.by) if options.best else None
        )
    if options.by or not stored.best_values[0].keys() >= {*options.best}:
        raise ValueError(
            f"tune= has already chosen {' and '.join(stored.best_values[0])} on other seeds; leave"
            " out --best, or list all keys in tune=[...] of a new sweep"
        )
    return stored._replace(has_other_clock=bool(options.clock))


def _relabel_heat_map_groups(
    groups: list[Group], names: DisplayNames, axis_keys: tuple[str, str] | None
) -> list[Group]:
    """Return the groups of runs for a heat map, with each method named by `strategy` alone.

    For example, `fedopt` with the optimizer `adam` becomes `fedadam`. If that would change a
    setting other than `strategy` among the map's axes, `axis_keys`, the groups are returned
    unchanged.
    """
    merged = names.relabel_groups(groups)
    pairs = [*zip(merged, groups, strict=True)]
    changed = (key for key in axis_keys or () if key != "strategy")
    if any(one.settings.get(key) != old.settings[key] for key in changed for one, old in pairs):
        return groups
    return merged


def _build_display_names(label_arguments: Sequence[str], groups: list[Group]) -> DisplayNames:
    """Build the display names from the `--label` arguments and the runs' custom strategies."""
    runs = [run for group in groups for run in group.runs]
    custom = find_custom_strategies(runs, read_strategy_display_names())
    allowed = (
        {*_list_labelable_names(groups), *custom.names, *custom.names.values()}
        if label_arguments
        else ()
    )
    return replace(
        DisplayNames.from_label_arguments(label_arguments, allowed), custom_strategies=custom
    )


def _list_labelable_names(groups: list[Group]) -> set[str]:
    """Return the valid NAMEs for `--label NAME=TEXT`: config keys and values, metrics and axes."""
    rows = [group.settings for group in (*groups, *split_groups_by_test_client(groups))]
    keys = {name for key in rows[-1] for name in (key, key.rpartition(".")[2])}
    values = {value for row in rows for value in row.values()}
    return {*keys, *values, *FinalResults(groups, 1.0).metrics, *(axis.key for axis in AXES)}


def _list_batch_size_timing_notes(runs: list[FinishedRun]) -> list[str]:
    """Return a report note if runs with different batch sizes get the same simulated step time.

    This happens if no run sets `clock.seconds_per_example`. Otherwise the list is empty.
    """
    runs = [run for run in runs if not has_measured_seconds(run)]
    # The time of a step is for the smallest size of a list.
    lists = (get_run_setting_text(run, "batch_size").strip("[]").split(",") for run in runs)
    sizes = dict.fromkeys(min(each, key=lambda size: (len(size), size)) for each in lists)
    if len(sizes) < 2 or any(
        get_run_setting_text(run, "clock.seconds_per_example") for run in runs
    ):
        return []
    return [
        f"simulated seconds are the same for a step with batch_size={' and '.join(sizes)}; set"
        " clock.seconds_per_example, or pass --seconds-per-example to fedlocal-report"
    ]


def _apply_clock_changes(
    runs: list[FinishedRun], clock_overrides: dict[str, Any] | None
) -> tuple[list[FinishedRun], list[str]]:
    """Recompute the runs' simulated times with other clock settings, such as latency or bandwidth.

    Returns:
        The updated runs, and notes for the user on the recomputation. If `clock_overrides` is empty
        or None, the runs are unchanged and there are no notes.
    """
    if not clock_overrides:
        return runs, []
    # A clock imports torch.
    from fedlocal.report.analysis.retimed import (
        format_skip_reasons,
        list_extrapolation_warnings,
        retime_runs,
    )

    runs, left_out = retime_runs(runs, clock_overrides)
    settings = ", ".join(
        f"{key}={value}" for key, value in flatten_config_to_strings(clock_overrides).items()
    )
    notes = [
        f"simulated seconds are recomputed for a clock with {settings}, instead of the runs' own"
        " clock"
    ]
    notes += list_extrapolation_warnings([run for run in runs if run.label not in left_out])
    if left_out:
        reasons = format_skip_reasons(left_out)
        notes.append(
            f"some runs have no simulated seconds, since they cannot be timed again: {reasons}"
        )
    return runs, notes


def _choose_metric_target(groups: list[Group], requested: float | None) -> tuple[float | None, str]:
    """Return (target for time to accuracy, description of how it was chosen).

    The target is `requested`, else the runs' `goal.target`, else an accuracy that half of the
    groups reach.
    """
    automatic = choose_target_accuracy(groups)
    if requested is None:
        # A run that ended at its goal might have reached more.
        goal = find_common_metric_target(groups)
        has_diverged = any(run.diverged for group in groups for run in group.runs)
        if isinstance(goal, MetricTarget) or (goal and (automatic is not None or has_diverged)):
            return goal, "goal.target of the runs"
        return automatic, AUTOMATIC_TARGET
    if automatic is None:
        raise ValueError("--target needs a test accuracy, and no run has one in all of its seeds")
    return validate_target_accuracy(requested), "given with --target"


def _choose_heat_map_metric(groups: list[Group], requested: str | None) -> str:
    """Return the metric given with `--metric`, or a default; raise ValueError if no run has it."""
    if requested is None:
        return choose_default_heat_map_metric(groups)
    values = [item for group in groups for run in group.runs for item in run.summary.items()]
    known = dict.fromkeys(key for key, value in values if type(value) in (int, float))
    if requested not in known:
        raise ValueError(f"--metric must be one of {', '.join(known)}, got {requested!r}")
    return requested
