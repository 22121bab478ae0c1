"""The plots of a report: a metric along an axis or a setting, classifiers, and clients' scores."""

import csv
import io
from collections.abc import Sequence
from dataclasses import replace
from math import isfinite, isnan, nan
from pathlib import Path

import numpy as np

from fedlocal.report.analysis.clocks import describe_time_source
from fedlocal.report.analysis.metrics import (
    ALL_AXES,
    AXES,
    COSTS,
    REGION_COSTS,
    Series,
    choose_accuracy_metric,
    compute_learning_curve,
    describe_seeds_and_folds,
    is_hidden_metric,
    is_main_error,
    list_costs,
    list_final_values,
    list_logged_metrics,
)
from fedlocal.report.analysis.predictions import (
    CLIENT,
    compute_classifier_curve,
    list_prediction_metrics,
    split_groups_by_test_client,
)
from fedlocal.report.analysis.results import Measure, Results, has_missed_goal
from fedlocal.report.figures.drawing import (
    WIDE_INCHES,
    draw_panels,
    render_figure,
    render_grid,
    save_png,
)
from fedlocal.report.figures.layout import (
    DEFAULT_FIGURE_OPTIONS,
    MAX_LINES,
    Curve,
    FigureOptions,
    Plot,
    assign_line_styles,
    lay_out_plot,
)
from fedlocal.report.names import DEFAULT_NAMES, DisplayNames
from fedlocal.report.runs import is_read_at_end
from fedlocal.report.selection.columns import find_per_method_keys
from fedlocal.report.selection.groups import Group, list_runs, list_settings
from fedlocal.report.settings import (
    Settings,
    build_labels_from_settings,
    count_combinations,
    is_determined,
    list_varied_keys,
)
from fedlocal.rounds.evaluations.columns import FILE_UNITS_SUFFIX
from fedlocal.utils.files.reading import read_text, wrap_parse_errors
from fedlocal.utils.files.run_layout import CLIENT_SCORES
from fedlocal.utils.files.selection import choose_model_suffix
from fedlocal.utils.text import is_number

# Curves of a classifier, with the names of their axes.
CLASSIFIER_CURVES = {
    "roc": ("1 - specificity", "sensitivity"),
    "calibration": ("predicted probability", "observed share"),
}


def draw_training_curves(
    groups: list[Group], path: Path, options: FigureOptions = DEFAULT_FIGURE_OPTIONS
) -> None:
    """Save a figure of all groups' loss and accuracy against rounds, steps, bytes and time.

    If the groups need several panels, the figure shows only accuracy against local steps.
    """
    logged = list_logged_metrics(groups)

    def count_groups(column: str) -> int:
        return sum(group.runs[0].summary.get(column) is not None for group in groups)

    errors = filter(is_main_error, logged)
    score = max(errors, key=count_groups, default=choose_accuracy_metric(groups))
    # A run whose nodes never answered has no metric.
    metrics = [key for key in ("train_loss", score) if key in logged] or ["local_loss"]
    # The figure of a single run has no report that says this.
    names = replace(options.names, time_kind=describe_time_source(list_runs(groups)))
    styles = assign_line_styles(list_settings(groups), options)
    if len(styles.panels) > 1:
        plot = build_metric_plot(groups, metrics[-1], "local_steps", names)
        figure = render_figure(lay_out_plot(plot, styles), WIDE_INCHES)
    else:
        plots = [[build_metric_plot(groups, key, axis, names) for axis in AXES] for key in metrics]
        figure = render_grid([[lay_out_plot(plot, styles) for plot in row] for row in plots])
    save_png(figure, path)


def draw_paper_figure(
    groups: list[Group],
    path: Path,
    metric: str,
    axis: str,
    options: FigureOptions = DEFAULT_FIGURE_OPTIONS,
) -> list[str]:
    """Save the figure of a metric, or of "roc" or "calibration", along an axis or a setting.

    Returns:
        The text for the figure's caption, and notes on which lines are left out, and why.

    Raises:
        ValueError: No run has the metric, or an option does not fit.
    """
    logged = list_logged_metrics(groups)
    metrics = [*logged, *list_costs(groups)] if axis in ALL_AXES else list_final_values(groups)
    if metric in CLASSIFIER_CURVES and metric not in logged:
        plot = build_classifier_plot(groups, metric)
        needed = "curve (it needs examples of both classes)"
    elif metric in metrics:
        plot = build_metric_plot(groups, metric, axis, options.names)
        needed = f"{metric} and {axis}" if axis in ALL_AXES.keys() - AXES else metric
    else:
        raise ValueError(f"--y must be one of {', '.join(metrics)}, got {metric}")
    caption = "; ".join(draw_panels(plot, path, options, for_paper=True))
    hidden = [one.settings for one in groups if any(is_hidden_metric(x, metric) for x in one.runs)]
    missing = dict[str, list[str]]()
    labels = build_labels_from_settings([curve.settings for curve in plot.curves])
    for label, curve in zip(labels, plot.curves, strict=True):
        if not any(map(isfinite, curve.series.mean)):
            reason = f"without a finite {needed}"
            if any(curve.settings.items() <= row.items() for row in hidden):
                reason = f"without a global model, whose {metric} is not comparable"
            missing.setdefault(reason, []).append(label)
    prefix = f"{path.name} leaves out the lines"
    notes = [f"{prefix} {reason}: {'; '.join(lines)}" for reason, lines in missing.items()]
    return [f"for the caption of {path.name}: {caption}"] * bool(caption) + notes


def build_metric_plot(
    groups: Sequence[Group], metric: str, x_key: str, names: DisplayNames = DEFAULT_NAMES
) -> Plot:
    """Build the plot of a metric along one of `ALL_AXES`, or of its final value over a setting.

    Raises:
        ValueError: `x_key` is neither an axis nor a varying numeric setting.
    """
    if (axis := ALL_AXES.get(x_key)) is None:
        curves, notes = _build_curves_over_setting(groups, metric, x_key, names)
        x_label = names.format_keys([x_key])[x_key]
    else:
        curves = [Curve(one.settings, compute_learning_curve(one, metric, axis)) for one in groups]
        notes = []
        x_label = names.custom_labels.get(x_key, names.apply_time_kind(axis.label))
    factor = names.get_display_factor(metric)
    return Plot(
        [curve._replace(series=curve.series.scale(factor)) for curve in curves],
        x_label,
        names.format_heading(metric),
        has_markers=axis is None,
        note="; ".join(filter(None, [describe_error_bands(groups), *notes])),
        is_loss="loss" in metric,
        is_share="accuracy" in metric,
    )


def _build_curves_over_setting(
    groups: Sequence[Group], metric: str, x_key: str, names: DisplayNames
) -> tuple[list[Curve], list[str]]:
    """Return curves with a point for each group, and their notes.

    Groups without the setting become references. A curve joins points that differ in a value which
    was chosen for each of them, such as a learning rate.
    """
    rows = list_settings(groups)
    varied = list_varied_keys(rows)
    values = {key: {row[key] for row in rows} - {""} for key in varied}
    numeric = [key for key in varied if all(map(is_number, values[key]))]
    numeric = [key for key in numeric if all(isfinite(float(text)) for text in values[key])]
    if x_key not in numeric:
        hint = ", some of whose values are not numbers; select the numeric values with --only"
        hint = f"{hint} {x_key}=VALUE" if x_key in varied else ""
        listed = ", ".join([*ALL_AXES, *numeric])
        raise ValueError(f"--x must be one of {listed}, got {x_key}{hint}")
    per_method = [key for key in find_per_method_keys(rows) if key != x_key]
    line_keys = [key for key in varied if key not in (x_key, *per_method)]
    tuned = [key for key in per_method if not is_determined(rows, key, line_keys)]
    tuned_names = ", ".join(names.format_keys(tuned).values())
    notes = [f"each point with its own {tuned_names}"] if tuned else []
    points, references = [], []
    for group, sample in zip(groups, Results([*groups]).summarize(Measure(metric)), strict=True):
        moments = sample.mean, sample.deviation
        # The cost of such a run says only when it was cut off.
        is_cost = metric in COSTS | REGION_COSTS
        if is_cost and (group.diverged or any(map(has_missed_goal, group.runs))):
            moments = nan, nan
            notes.append("no point where a run missed its target or diverged")
        elif sample.text:
            notes.append(f"diverged: {names.format_settings(group.settings, varied, '')}")
        row = {key: value for key, value in group.settings.items() if key not in tuned}
        x = float(row[x_key] or min(values[x_key], key=float))
        (points if row[x_key] else references).append((row, x, *moments))
    if references:
        notes.append(f"horizontal lines: runs without {names.format_keys([x_key])[x_key]}")
    horizontal = join_points_into_curves(references, x_key)
    horizontal = [curve._replace(is_reference=True) for curve in horizontal]
    return join_points_into_curves(points, x_key) + horizontal, [*dict.fromkeys(notes)]


def join_points_into_curves(
    points: Sequence[tuple[Settings, float, float, float]], x_key: str
) -> list[Curve]:
    """Join the points (settings, x, mean, deviation) whose settings differ only in `x_key`."""
    by_settings = dict[tuple[tuple[str, str], ...], list[list[float]]]()
    for settings, *point in points:
        rest = tuple(item for item in settings.items() if item[0] != x_key)
        by_settings.setdefault(rest, []).append(point)
    columns = {rest: np.transpose(sorted(some)).tolist() for rest, some in by_settings.items()}
    return [Curve(dict(rest), Series(x, y, band)) for rest, (x, y, band) in columns.items()]


def build_classifier_plot(groups: Sequence[Group], kind: str) -> Plot:
    """Build the "roc" or "calibration" curves; with few groups, also those of each client.

    Raises:
        ValueError: No run has predictions of two classes.
    """
    if "auc" not in list_prediction_metrics(groups):
        raise ValueError(f"--y {kind} needs runs on two classes with a predictions.npz")
    parts = split_groups_by_test_client(groups, include_local_models=False)
    if len(groups) > MAX_LINES:
        # The last part of each group has all of its clients.
        parts = [part for one in groups for part in split_groups_by_test_client([one], False)[-1:]]
    curves = [Curve(part.settings, compute_classifier_curve(part, kind)) for part in parts]
    seeds = [group._replace(runs=(*{x.seed: x for x in group.runs}.values(),)) for group in groups]
    note = "the test examples of the folds together" * ("folds" in describe_seeds_and_folds(groups))
    note = "; ".join(filter(None, [note, describe_error_bands(seeds)]))
    panels = [CLIENT] * (count_combinations(list_settings(parts), [CLIENT]) > 1)
    plot = Plot(curves, *CLASSIFIER_CURVES[kind], note=note, is_unit_square=True, panels=panels)
    return plot._replace(has_markers=kind != "roc")


def build_client_plot(groups: Sequence[Group], names: DisplayNames = DEFAULT_NAMES) -> Plot:
    """Build the distributions of a score over the clients of all seeds, from worst to best.

    The score is an error in the file's units if all runs have it, else the accuracy, else the loss.
    It is shown before and after any fine-tuning.
    """
    tables = [(group, table) for group in groups if (table := _read_client_scores(group))]
    errors = (
        name
        for _, first in tables[:1]
        for name in first
        if name.endswith(FILE_UNITS_SUFFIX)
        and all(len(x.get(name, ())) == len(x.get("loss", ())) for _, x in tables)
    )
    column = next(errors, "accuracy" if any("accuracy" in x for _, x in tables) else "loss")
    curves = list[Curve]()
    for group, table in tables:
        for models, name in (("trained", column), ("fine-tuned", f"tuned_{column}")):
            if values := sorted(table.get(name, ()), reverse=column != "accuracy"):
                x = np.repeat(values, 2) * names.get_display_factor(column)
                shares = np.repeat(np.arange(len(values) + 1) / len(values), 2)[1:-1]
                steps = Series(x.tolist(), shares.tolist(), [])
                curves.append(Curve(group.settings | {"models": models}, steps))
    label = f"{column.replace('_', ' ')} on a client's own test examples"
    label = names.format_heading(column, label)
    note = "horizontal line: the worst tenth"
    plot = Plot(curves, label, "share of clients", note=note, level=0.1)
    return plot._replace(is_share=True, is_x_reversed=column != "accuracy")


def _read_client_scores(group: Group) -> dict[str, list[float]]:
    """Return the defined values in each numeric column of the runs' clients.csv."""
    columns = dict[str, list[float]]()
    # The table belongs to the models without a suffix, which may not be those of the run.
    if not all(is_read_at_end(run) and not choose_model_suffix(run.summary) for run in group.runs):
        return columns
    for file in filter(Path.exists, (run.folder / CLIENT_SCORES for run in group.runs)):
        text = io.StringIO(read_text(file))
        with wrap_parse_errors(file, "a table of numbers"):
            for name, cell in (item for row in csv.DictReader(text) for item in row.items()):
                if name not in ("name", "site") and cell and not isnan(value := float(cell)):
                    columns.setdefault(name, []).append(value)
    return columns


def describe_error_bands(groups: Sequence[Group]) -> str:
    """Return the caption on the means and bands, and on groups that are all unfinished; or ""."""
    notes = ["unfinished"] * (not any(group.is_finished for group in groups))
    if repeats := describe_seeds_and_folds(groups):
        notes.append(f"lines: means over {repeats}; bands: ± one standard deviation")
        if any(len({len(x.history) for x in one.runs if not x.diverged}) > 1 for one in groups):
            notes.append("a run that ended early keeps its last value")
    return "; ".join(notes)
