"""A table in the style of fedlocal's reports, from the stored statistics of an experiment."""

from collections.abc import Mapping, Sequence

from fedlocal.report.analysis.comparison_keys import split_comparison_keys
from fedlocal.report.analysis.final_metrics import get_metric_direction
from fedlocal.report.analysis.uncertainty import MetricSample
from fedlocal.report.printing import DEFAULT_NAMES
from fedlocal.report.tabular.paper_table import (
    UNITS,
    Column,
    PaperTable,
    assemble_table,
    build_result_column,
    choose_heading_and_unit,
)
from fedlocal.report.tabular.ranking import explain_marks


def build_table_from_means(
    settings: Sequence[Mapping[str, str]],
    results: Mapping[str, Sequence[tuple[float, ...] | MetricSample]],
    unranked: Sequence[str] = (),
    compared_keys: Sequence[str] = (),
) -> PaperTable:
    """Build a table of "mean ± deviation" cells from precomputed statistics, the best in bold.

    Args:
        settings: Values of the settings in each row.
        results: For each metric, a tuple per row: (mean, deviation), (mean, deviation, seed
            count), or a sample with the value of each seed.
        unranked: Metrics in which no value is marked as the best, such as theoretical predictions.
        compared_keys: Settings that identify a method; see `split_comparison_keys`.
    """
    rows = [dict(row) for row in settings]
    blocks = split_comparison_keys(rows, compared_keys).group_by_condition(rows)
    samples = {key: [MetricSample(*one) for one in some] for key, some in results.items()}  # type: ignore[arg-type]
    signs = {key: 0 if key in unranked else get_metric_direction(key) for key in samples}
    columns = [
        build_result_column(
            choose_heading_and_unit(key, some, DEFAULT_NAMES),
            signs[key],
            some,
            blocks,
            key in UNITS,
        )
        for key, some in samples.items()
    ]
    keys = [Column(key, [row[key] for row in rows], [False] * len(rows)) for key in rows[0]]
    table = assemble_table([*keys, *columns])
    return table._replace(notes=explain_marks(table.texts))
