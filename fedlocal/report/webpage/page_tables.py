"""Tables for report.html: the cost of reaching an accuracy, heat maps, results and runs."""

from itertools import accumulate
from math import inf, nan
from typing import TYPE_CHECKING, Any, NamedTuple

import pandas as pd

from fedlocal.report.analysis.comparable import choose_accuracy_metric
from fedlocal.report.analysis.comparison_keys import ComparisonKeys
from fedlocal.report.analysis.final_metrics import FinalResults, get_metric_direction
from fedlocal.report.analysis.series import AXES
from fedlocal.report.analysis.target import (
    MetricTarget,
    choose_target_accuracy,
    get_target_metric,
    tabulate_target_costs,
)
from fedlocal.report.figures.heat_maps import HeatMap, build_heat_maps, choose_color_map
from fedlocal.report.printing import (
    METRIC_LABELS,
    DisplayNames,
    format_mean_column,
    get_metric_label,
)
from fedlocal.report.report import Report
from fedlocal.report.tabular.paper_table import PaperTable
from fedlocal.report.tabular.ranked_tables import (
    mark_target_costs,
    rank_final_metrics,
    split_report_keys,
)
from fedlocal.report.tabular.tables import (
    RESULT_COLUMNS,
    STD_SUFFIX,
    apply_display_names,
    format_table,
    is_numeric_text_column,
    mark_grown_losses,
)
from fedlocal.utils.escaping import escape_html

if TYPE_CHECKING:
    from pandas.io.formats.style import Styler

MEGA = 1e6
MEGABYTE_HEADINGS = {
    "uplink_bytes": "MB up",
    "downlink_bytes": "MB down",
    "region_uplink_bytes": "regions' MB up",
    "region_downlink_bytes": "regions' MB down",
}
# For each fraction, cost tables show the best accuracy that this fraction of the groups reach.
GROUP_FRACTIONS = (0.25, 0.5, 0.75, 1.0)


class TargetCostTables(NamedTuple):
    """The time-to-accuracy section of the HTML report.

    Attributes:
        accuracy: Display name of the target's metric.
        main: The formatted target value by which the rows are sorted.
        why: How that target was chosen.
        costs: HTML table of each cost by its name, the bytes first.
    """

    accuracy: str
    main: str
    why: str
    costs: dict[str, str]


def render_group_table(report: Report, omitted_columns: list[str]) -> str:
    """Render the mean results as HTML, with the methods of each condition adjacent and ranked.

    `omitted_columns` are the settings that the page shows elsewhere.
    """
    names = report.figure_options.names
    groups = report.displayed_groups
    rows = [group.settings for group in groups]
    keys = split_report_keys(report, rows)
    blocks = keys.group_by_condition(rows)
    texts = _format_results(_tabulate_displayed_groups(report), omitted_columns, names)
    texts, is_bold = rank_final_metrics(texts, groups, blocks)
    order = [row for block in blocks for row in block]
    columns = sorted(map(str, texts), key=lambda key: key not in keys.conditions)
    texts = texts.loc[order, columns].reset_index(drop=True)
    style = _style_table(texts, _list_result_headings(texts, names), "groups")
    return _render_with_bold(_separate_conditions(style, blocks), is_bold.loc[order, columns])


def _separate_conditions(style: Styler, blocks: list[list[int]]) -> Styler:
    """Draw a line between the blocks of rows, unless each has only one."""
    *ends, count = accumulate(map(len, blocks))
    rules: Any = [
        {
            "selector": f"tbody tr:nth-child({end + 1})",
            "props": "border-top: 1px solid var(--faint)",
        }
        for end in ends
        if len(blocks) < count
    ]
    return style.set_table_styles(rules, overwrite=False)


def render_run_table(report: Report, omitted_columns: list[str]) -> str:
    """Render each run's settings, except `omitted_columns`, and its final results as HTML."""
    names = report.figure_options.names
    texts = _format_results(report.run_table, omitted_columns, names)
    texts = mark_grown_losses(texts, report.runs)
    return _style_table(texts, _list_result_headings(texts, names), "runs").to_html()


def _tabulate_displayed_groups(report: Report) -> pd.DataFrame:
    """Return the table of groups, with a method repeated for each value of a key it ignores."""
    records = report.group_table.to_dict("records")
    by_runs = {id(group.runs): row for group, row in zip(report.groups, records, strict=True)}
    rows = [by_runs[id(group.runs)] | group.settings for group in report.displayed_groups]
    return pd.DataFrame(rows, dtype=object)


def _render_with_bold(style: Styler, is_bold: pd.DataFrame) -> str:
    css = is_bold.map({True: "font-weight: bold", False: ""}.get).to_numpy()
    return style.apply(lambda _: css, axis=None).to_html()


def _format_results(
    table: pd.DataFrame, omitted_columns: list[str], names: DisplayNames
) -> pd.DataFrame:
    """Convert the settings and final results of runs or groups to text, with bytes in MB."""
    table = apply_display_names(table, names)
    scaled = {
        key: pd.Series([value and value / MEGA for value in table[key]], dtype=object)
        for key in (*MEGABYTE_HEADINGS, *(f"{key}{STD_SUFFIX}" for key in MEGABYTE_HEADINGS))
        if key in table
    }
    return format_table(table.assign(**scaled)).drop(columns=omitted_columns, errors="ignore")


def _list_result_headings(formatted: pd.DataFrame, names: DisplayNames) -> list[str]:
    headings = (
        names.format_keys(list(formatted))
        | {key: names.format_metric(key) for key in METRIC_LABELS}
        | MEGABYTE_HEADINGS
    )
    # The number of rounds may be a setting, too.
    if "rounds" in formatted:
        headings["round"] = "last round"
    return [names.add_unit(key, headings[key].replace("_", " ")) for key in map(str, formatted)]


def render_text_table(texts: pd.DataFrame, table_id: str) -> str:
    """Render a table of texts as HTML; `table_id` must be unique within the page."""
    return _style_table(texts, [*map(str, texts)], table_id).to_html()


def render_paper_table(table: PaperTable, table_id: str) -> str:
    """Render a table with its bold cells as HTML, without its notes."""
    style = _style_table(table.texts, [*map(str, table.texts)], table_id)
    return _render_with_bold(style, table.is_bold)


def render_cost_to_target_tables(report: Report) -> TargetCostTables | None:
    """Render HTML tables of the bytes, rounds, steps and time needed to reach target accuracies.

    The columns are the report's target and the best accuracies that 25, 50, 75 and 100 % of the
    configurations reach. The rows of each condition are sorted by the bytes for the report's
    target. The result is None if the report has no target.
    """
    if report.target is None:
        return None
    shares = () if isinstance(report.target, MetricTarget) else GROUP_FRACTIONS
    automatic = (choose_target_accuracy(report.groups, share) for share in shares)
    levels = sorted({report.target, *filter(None, automatic)})
    rows_by_level = {
        one: tabulate_target_costs(report.groups, one).to_dict("records") for one in levels
    }
    lower_levels = [one for one in reversed(levels) if one <= report.target]

    def rank_by_bytes(row: int) -> list[tuple[bool, float]]:
        """Return the sort key: bytes to the target, then to lower accuracies; misses sort last."""
        reached = [rows_by_level[level][row] for level in lower_levels]
        return [
            (one["reached"] != one["n"], inf if one["bytes"] is None else one["bytes"])
            for one in reached
        ]

    settings = [group.settings for group in report.groups]
    # Different values of H compete here.
    conditions = [key for key in split_report_keys(report, settings).conditions if key != "H"]
    blocks = ComparisonKeys([], conditions).group_by_condition(settings)
    order = [row for block in blocks for row in sorted(block, key=rank_by_bytes)]
    names = report.figure_options.names
    metric = get_target_metric(report.target, report.groups)
    named = names.relabel_groups(report.groups)
    labels = [named[row].label for row in order]
    groups = [report.groups[row] for row in order]

    def render_costs(cost: str) -> str:
        """Render the table of one cost, such as bytes, with a ranked column for each accuracy."""
        texts = pd.DataFrame({"setting": labels})
        is_bold = texts.map(lambda _: False)
        for level, costs in rows_by_level.items():
            cells = _format_costs_to_target([costs[row] for row in order], cost)
            finals = FinalResults(groups, level)
            heading = names.format_metric_value(metric, level)
            texts[heading], is_bold[heading] = mark_target_costs(report, cells, finals, cost)
        style = _style_table(texts, list(texts), f"cost_{cost}")
        return _render_with_bold(_separate_conditions(style, blocks), is_bold)

    return TargetCostTables(
        get_metric_label(metric),
        names.format_metric_value(metric, report.target),
        report.target_reason,
        {
            names.apply_time_kind(axis.label): render_costs(axis.key)
            for axis in sorted(AXES, key=lambda axis: axis.key != "bytes")
        },
    )


def render_heat_map_tables(report: Report) -> dict[str, list[tuple[str, str]]]:
    """Render the report's heat maps as colored HTML tables: {metric name: [(title, HTML)]}.

    They cover `report.metric`, and each standard metric whose value differs between cells.
    """
    if report.heat_map_keys is None:
        return {}
    metrics = dict.fromkeys(
        (report.metric, choose_accuracy_metric(report.groups), "train_loss", *RESULT_COLUMNS)
    )
    names = report.figure_options.names
    maps = {
        metric: build_heat_maps(report.heat_groups, report.heat_map_keys, metric, names)
        for metric in metrics
    }
    return {
        names.add_unit(metric, names.format_metric(metric)): _render_heat_maps(
            some, metric, get_metric_direction(metric, report.groups)
        )
        for metric, some in maps.items()
        if metric == report.metric
        or len({cell.text for one in some for row in one.cells for cell in row if cell}) > 1
    }


def _style_table(texts: pd.DataFrame, headings: list[str], table_id: str) -> Styler:
    """Return a pandas Styler that escapes the texts and right-aligns numeric columns."""
    texts = texts.set_axis(range(len(headings)), axis="columns")
    # Numbers do not wrap, except under the page's print style.
    right = [
        {"selector": "", "props": "text-align: right"},
        {"selector": "td", "props": "overflow-wrap: normal; white-space: nowrap"},
    ]
    numbers: Any = {place: right for place, cells in texts.items() if is_numeric_text_column(cells)}
    style = (
        texts.style.set_uuid(table_id.replace(" ", "_"))
        .hide(axis="index")
        .set_table_styles(numbers)
    )
    style.format(escape_html).format_index(
        lambda place: escape_html(headings[place]), axis="columns"
    )
    return style


def _format_costs_to_target(rows: list[dict[str, Any]], cost_name: str) -> list[str]:
    """Format each configuration's cost of reaching a target accuracy as "mean ± deviation".

    `cost_name` names the cost, such as "bytes" (shown in MB). If only some runs reach the target,
    the text is a count such as "2 of 3". It is "-" if none do, and "" if the accuracy was not
    measured.
    """
    unit = MEGA if cost_name == "bytes" else 1.0
    values = [
        [nan if row[k] is None else row[k] for k in (cost_name, cost_name + STD_SUFFIX)]
        for row in rows
    ]
    numbers = format_mean_column([(mean / unit, deviation / unit) for mean, deviation in values])

    def format_cost(row: dict[str, Any], number: str) -> str:
        if row["reached"] == row["n"]:
            return "unknown" if row[cost_name] is None else number
        return {None: "", 0: "-"}.get(row["reached"], f"{row['reached']} of {row['n']}")

    return [*map(format_cost, rows, numbers, strict=False)]


def _render_heat_maps(
    maps: list[HeatMap], metric: str, metric_direction: int
) -> list[tuple[str, str]]:
    """Return (title, HTML table) for each heat map, all on one color scale.

    `metric_direction` is -1 if smaller values are better.
    """
    # Typed as Any, because pandas' annotations do not accept a frame here.
    values: list[Any] = [
        pd.DataFrame([[cell.value if cell else nan for cell in row] for row in one.cells])
        for one in maps
    ]
    low = min(one.min().min() for one in values)
    high = max(one.max().max() for one in values)
    tables: list[tuple[str, str]] = []
    for place, (one, numbers) in enumerate(zip(maps, values, strict=True)):
        texts = pd.DataFrame([[cell.text if cell else "" for cell in row] for row in one.cells])
        texts.insert(0, "rows", one.rows)
        heads = [f"{one.row_key} ↓  {one.column_key} →", *one.columns]
        numbers.columns += 1
        gradient = {"gmap": numbers, "vmin": low, "vmax": high}
        # Without this, cells without a number are black.
        empty_css = numbers.isna().map({True: "background: none; color: inherit", False: ""}.get)
        style = _style_table(texts, heads, f"heat_{metric}_{place}")
        style.background_gradient(
            choose_color_map(metric_direction), axis=None, subset=list(numbers), **gradient
        )
        style.apply(lambda _, css=empty_css: css, axis=None, subset=list(numbers))
        tables.append((one.title, style.to_html()))
    return tables
