"""Choose the curves that show a sweep's metric against one axis."""

from math import isfinite, nan
from pathlib import Path
from typing import TYPE_CHECKING

from fedlocal.report.analysis.by_client import (
    CLIENT,
    compute_classifier_curve,
    list_prediction_metrics,
    split_groups_by_test_client,
)
from fedlocal.report.analysis.comparable import is_hidden_metric
from fedlocal.report.analysis.comparison_keys import find_per_method_keys, is_determined_by_keys
from fedlocal.report.analysis.series import (
    AXES,
    OTHER_AXES,
    Series,
    collect_cost_display_names,
    collect_metric_display_names,
    collect_result_display_names,
    compute_learning_curve,
    describe_error_bands,
    describe_seeds_and_folds,
    scale_series,
    summarize_last_values,
)
from fedlocal.report.figures.lines import (
    DEFAULT_FIGURE_OPTIONS,
    MAX_LINES,
    FigureOptions,
)
from fedlocal.report.figures.panels import Curve, Plot, draw_panels
from fedlocal.report.overrides import build_labels_from_settings, list_varied_keys
from fedlocal.report.printing import DEFAULT_NAMES, DisplayNames
from fedlocal.report.runs import Group

if TYPE_CHECKING:
    pass

# Curves of a classifier, with the names of their axes.
CLASSIFIER_CURVES = {
    "roc": ("1 - specificity", "sensitivity"),
    "calibration": ("predicted probability", "observed share"),
}


def draw_paper_figure(
    groups: list[Group],
    path: Path,
    metric: str,
    axis: str,
    options: FigureOptions = DEFAULT_FIGURE_OPTIONS,
) -> list[str]:
    """Save the publication figure that `--figure` requests, and return notes for the user.

    Args:
        groups: The runs, grouped by configuration.
        path: The .svg, .pdf or .png file to write.
        metric: Metric on the y axis; or "roc" or "calibration" for a classifier's curves.
        axis: Quantity on the x axis: a progress measure such as "rounds", or a swept numeric
            setting. A classifier's curves ignore it.
        options: Width, panels and display names.

    Returns:
        The text for the figure's caption, and notes on which lines are left out, and why.

    Raises:
        ValueError: No run has the metric, or an option does not fit.
    """
    if metric in CLASSIFIER_CURVES and metric not in collect_metric_display_names(groups):
        plot = build_classifier_plot(groups, metric)
        needed = "curve (it needs examples of both classes)"
        options = add_client_panels(plot, options)
    else:
        plot = build_metric_plot(groups, metric, axis, options.names)
        needed = f"{metric} and {axis}" if axis in {one.key for one in OTHER_AXES} else metric
    caption = "; ".join(draw_panels(plot, path, options, for_paper=True))
    names = build_labels_from_settings([curve.settings for curve in plot.curves])
    missing = dict[str, list[str]]()
    for name, curve in zip(names, plot.curves, strict=True):
        if any(map(isfinite, curve.series.mean)):
            continue
        reason = (
            f"without a global model, whose {metric} is not comparable"
            if _is_hidden_curve(curve, groups, metric)
            else f"without a finite {needed}"
        )
        missing.setdefault(reason, []).append(name)
    notes = [
        f"{path.name} leaves out the lines {reason}: {'; '.join(lines)}"
        for reason, lines in missing.items()
    ]
    return [f"for the caption of {path.name}: {caption}"] * bool(caption) + notes


def _is_hidden_curve(curve: Curve, groups: list[Group], metric: str) -> bool:
    """Return whether the report hides the metric of the runs from which a curve is drawn."""
    sources = (group for group in groups if curve.settings.items() <= group.settings.items())
    return any(is_hidden_metric(run, metric) for group in sources for run in group.runs)


def build_metric_plot(
    groups: list[Group], metric: str, x_key: str, names: DisplayNames = DEFAULT_NAMES
) -> Plot:
    """Build the curves and axis labels of a figure of `metric` against `x_key`.

    Args:
        groups: Groups of runs that differ only in seed and fold.
        metric: Name of the metric on the y axis.
        x_key: A progress axis such as "rounds" or "bytes", or a swept numeric setting such as "lr".
            Over a setting, each point is the mean final value of one group's runs. Groups
            without the setting become horizontal lines.
        names: Display names.

    Raises:
        ValueError: No run has the metric, or x is neither an axis nor a varying numeric setting.
    """
    axes = {axis.key: axis for axis in (*AXES, *OTHER_AXES)}
    metrics = (
        collect_metric_display_names(groups) | collect_cost_display_names(groups)
        if x_key in axes
        else collect_result_display_names(groups)
    )
    if metric not in metrics:
        raise ValueError(f"--y must be one of {', '.join(metrics)}, got {metric}")
    y_label = names.add_unit(metric, names.format_metric(metric))
    factor = names.get_display_factor(metric)
    note = describe_error_bands(groups)
    is_loss = "loss" in metric
    if x_key in axes:
        curves = [
            Curve(
                group.settings,
                scale_series(compute_learning_curve(group, metric, axes[x_key]), factor),
            )
            for group in groups
        ]
        x_label = names.custom_labels.get(x_key, names.apply_time_kind(axes[x_key].label))
        return Plot(curves, x_label, y_label, False, note, is_loss=is_loss)
    varied = list_varied_keys([group.settings for group in groups])
    values = {key: {group.settings[key] for group in groups} - {""} for key in varied}
    numeric_keys = [key for key in varied if all(map(_is_finite_number, values[key]))]
    if x_key not in numeric_keys:
        hint = ""
        if x_key in varied:
            hint = (
                ", some of whose values are not numbers; select the numeric values with --only"
                f" {x_key}=VALUE"
            )
        raise ValueError(
            f"--x must be one of {', '.join([*axes, *numeric_keys])}, got {x_key}{hint}"
        )
    tuned = _find_tuned_keys([group.settings for group in groups], x_key)
    lines = [{k: v for k, v in group.settings.items() if k not in tuned} for group in groups]
    rows = []
    reference_rows = []
    missed_note = ""
    is_cost = metric in collect_cost_display_names(groups)
    for settings, group in zip(lines, groups, strict=True):
        moments = summarize_last_values(group, metric)
        # The cost of such a run says only when it was cut off.
        if is_cost and _has_unsuccessful_run(group):
            moments = (nan, nan)
            missed_note = "no point where a run missed its target or diverged"
        if settings[x_key]:
            rows.append((settings, float(settings[x_key]), *moments))
        else:
            reference_rows.append((settings, min(map(float, values[x_key])), *moments))
    tuned_note = f"each point with its own {', '.join(names.format_keys(tuned).values())}" * bool(
        tuned
    )
    x_label = names.format_keys([x_key])[x_key]
    reference_note = f"horizontal lines: runs without {x_label}" * bool(reference_rows)
    note = "; ".join(filter(None, [note, tuned_note, missed_note, reference_note]))
    joined = join_points_into_curves(rows, x_key)
    curves = [
        Curve(row, scale_series(points, factor))
        for row, points in joined + join_points_into_curves(reference_rows, x_key)
    ]
    references = range(len(joined), len(curves))
    return Plot(curves, x_label, y_label, True, note, is_loss=is_loss, references=references)


def _has_unsuccessful_run(group: Group) -> bool:
    """Return whether a run of the group diverged or missed its goal."""
    # Imported here, so that a plain run draws its curves without loading pandas.
    from fedlocal.report.analysis.target import has_missed_goal

    return any(run.diverged or has_missed_goal(run) for run in group.runs)


def _find_tuned_keys(rows: list[dict[str, str]], x_key: str) -> list[str]:
    """Return the settings that were tuned for each point of a curve, such as a learning rate.

    `rows` has the settings of each point, and `x_key` is the swept key on the x axis. Points that
    differ in the returned keys are still joined into one curve.
    """
    per_method = [key for key in find_per_method_keys(rows) if key != x_key]
    line_keys = [key for key in list_varied_keys(rows) if key not in (x_key, *per_method)]
    return [key for key in per_method if not is_determined_by_keys(rows, key, line_keys)]


def build_classifier_plot(groups: list[Group], kind: str) -> Plot:
    """Build the ROC or calibration curves of binary classifiers from their stored predictions.

    `kind` is "roc" or "calibration". Each group of runs gets a curve over all its clients. With at
    most `MAX_LINES` groups, per-client curves are included too.

    Raises:
        ValueError: No run has predictions of two classes.
    """
    if "auc" not in list_prediction_metrics(groups):
        raise ValueError(f"--y {kind} needs runs on two classes with a predictions.npz")
    parts = split_groups_by_test_client(groups, include_local_models=False)
    if len(groups) > MAX_LINES:
        # The last part of each group has all of its clients.
        parts = [
            part
            for group in groups
            for part in split_groups_by_test_client([group], include_local_models=False)[-1:]
        ]
    curves = [Curve(part.settings, compute_classifier_curve(part, kind)) for part in parts]
    seeds = [group._replace(runs=(*{r.seed: r for r in group.runs}.values(),)) for group in groups]
    note = "the test examples of the folds together" * ("folds" in describe_seeds_and_folds(groups))
    note = "; ".join(filter(None, [note, describe_error_bands(seeds)]))
    return Plot(curves, *CLASSIFIER_CURVES[kind], kind != "roc", note, is_unit_square=True)


def add_client_panels(plot: Plot, options: FigureOptions) -> FigureOptions:
    """Return the figure options with a panel per client, if the plot has several clients."""
    several = len({curve.settings[CLIENT] for curve in plot.curves}) > 1
    return options._replace(panels=[*dict.fromkeys([*options.panels, *[CLIENT] * several])])


def join_points_into_curves(
    rows: list[tuple[dict[str, str], float, float, float]], x_key: str
) -> list[Curve]:
    """Join points into curves; the points of a curve differ only in the setting `x_key`.

    Args:
        rows: Settings, x, mean and deviation of each point.
        x_key: The setting on the x axis.
    """
    points: dict[tuple[tuple[str, str], ...], list[tuple[float, float, float]]] = {}
    for settings, *point in rows:
        rest = tuple((name, value) for name, value in settings.items() if name != x_key)
        points.setdefault(rest, []).append((point[0], point[1], point[2]))
    curves = list[Curve]()
    for rest, curve_points in points.items():
        x, means, deviations = map(list, zip(*sorted(curve_points), strict=True))
        curves.append(Curve(dict(rest), Series(x, means, deviations)))
    return curves


def _is_finite_number(text: str) -> bool:
    try:
        return isfinite(float(text))
    except ValueError:
        return False
