"""A table in the style of fedlocal's reports, from the stored statistics of an experiment."""

from collections.abc import Mapping, Sequence

from fedlocal.report.analysis.results import get_metric_direction
from fedlocal.report.analysis.uncertainty import MetricSample
from fedlocal.report.names import DEFAULT_NAMES
from fedlocal.report.selection.columns import split_comparison_keys
from fedlocal.report.tabular.columns import UNITS, build_result_column, choose_unit
from fedlocal.report.tabular.table import Cell, Column, Table


def build_table_from_means(
    settings: Sequence[Mapping[str, str]],
    results: Mapping[str, Sequence[tuple[float, ...]]],
) -> Table:
    """Build a table of "mean ± deviation" from stored statistics, the best in bold.

    Args:
        settings: Values of the settings in each row.
        results: For each metric, a tuple per row: (mean, deviation) or (mean, deviation, seeds).
    """
    rows = [dict(row) for row in settings]
    blocks = split_comparison_keys(rows, ()).group_by_condition(rows)
    samples = {key: [MetricSample(*one) for one in some] for key, some in results.items()}  # type: ignore[arg-type]
    signs = {key: get_metric_direction(key) for key in samples}
    columns = [
        build_result_column(
            choose_unit(key, some, DEFAULT_NAMES), some, signs[key], blocks, key in UNITS
        )
        for key, some in samples.items()
    ]
    table = Table([Column(key, [Cell(row[key]) for row in rows]) for key in rows[0]], columns)
    return table.add_notes(table.explain_marks())
