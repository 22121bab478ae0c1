"""Build the columns of a table: units, digits, bold for the best, and a dagger for near misses."""

from collections.abc import Sequence
from dataclasses import replace
from math import floor, isfinite, isnan, log10, nan

from fedlocal.report.analysis.metrics import BYTE_COSTS, REGION_COSTS, choose_accuracy_metric
from fedlocal.report.analysis.results import Measure, Results
from fedlocal.report.analysis.uncertainty import MetricSample, is_indistinguishable
from fedlocal.report.names import DisplayNames
from fedlocal.report.selection.groups import Caveat
from fedlocal.report.settings import Settings
from fedlocal.report.tabular.table import DAGGER, Cell, Column, Table, build_cell

# (unit, size, minimum): a column uses the first unit in which its largest value is >= minimum.
BYTE_UNITS = (("GB", 1e9, 1), ("MB", 1e6, 1), ("kB", 1e3, 1), ("B", 1.0, 0))
TIME_UNITS = (("hours", 3600.0, 3), ("minutes", 60.0, 5), ("seconds", 1.0, 0))
UNITS = {
    "uplink_bytes": ("{} up", BYTE_UNITS),
    "downlink_bytes": ("{} down", BYTE_UNITS),
    "region_uplink_bytes": ("regions' {} up", BYTE_UNITS),
    "region_downlink_bytes": ("regions' {} down", BYTE_UNITS),
    "bytes_to_target": ("{} to target", BYTE_UNITS),
    "sim_seconds": ("simulated {}", TIME_UNITS),
}
TARGET_COST_UNITS = {"bytes": ("{}", BYTE_UNITS), "seconds": ("simulated {}", TIME_UNITS)}
# Significant digits of the smallest mean of a column, at most.
MAX_DIGITS = 4
# Limits on decimals and on the ratio of means, beyond which a column uses scientific notation.
MAX_DECIMALS = 6
MAX_RATIO = 1e5
# A standard deviation below this fraction of the mean is a rounding error.
ROUNDING_TOLERANCE = 1e-9


def build_setting_columns(
    rows: Sequence[Settings], keys: Sequence[str], names: DisplayNames
) -> list[Column]:
    """Build a column for each key that the method names do not express, as "FedAdam" does one."""
    rows = names.merge_method_keys([{key: row[key] for key in keys} for row in rows])
    return [
        Column.from_texts(heading, (names.format_value(key, row[key]) for row in rows))
        for key, heading in names.format_keys([*rows[0]]).items()
    ]


def choose_unit(
    metric: str, samples: Sequence[MetricSample], names: DisplayNames, is_target_cost: bool = False
) -> tuple[str, float]:
    """Return a heading with a unit that suits the values, such as "MB up", and the unit's size."""
    template, units = (TARGET_COST_UNITS if is_target_cost else UNITS).get(metric, ("", ()))
    if not units or not (means := [one.mean for one in samples if isfinite(one.mean)]):
        return names.format_heading(metric), 1 / names.get_display_factor(metric)
    unit, size, _ = next(one for one in units if max(means) >= one[1] * one[2])
    label = names.custom_labels.get(metric)
    return f"{label} ({unit})" if label else names.apply_time_kind(template.format(unit)), size


def choose_measure_unit(
    results: Results, measure: Measure, others: Sequence[Measure], names: DisplayNames
) -> tuple[str, float]:
    """Return the heading and unit of a measure; both directions among `others` share a unit."""
    name, target = measure
    pair = next((one for one in (BYTE_COSTS, REGION_COSTS) if name in one), ())
    sharing = [one for one in others if one.name in pair] or [measure]
    samples = [sample for one in sharing for sample in results.summarize(one)]
    heading, size = choose_unit(name, samples, names, target is not None)
    if target is None:
        return heading, size
    level = names.format_metric_value(target.metric, target.value)
    if target.metric != choose_accuracy_metric(results.groups):
        level = f"{names.format_metric(target.metric)} {level}"
    return f"{heading} to {level}", size


def build_result_column(
    unit: tuple[str, float],
    samples: Sequence[MetricSample],
    direction: int = 0,
    blocks: Sequence[Sequence[int]] = (),
    is_cost: bool = False,
    min_digits: int = 0,
) -> Column:
    """Build a column of means and deviations under the heading of `unit`; see `rank_cells`."""
    heading, size = unit
    deviations = [one.deviation or (0.0 if one.size > 1 else nan) for one in samples]
    values = [(one.mean / size, x / size) for one, x in zip(samples, deviations, strict=True)]
    numbers = format_mean_column(values, min_digits)
    texts = [one.text or number for one, number in zip(samples, numbers, strict=True)]
    return Column(heading, rank_cells(texts, samples, direction, blocks, is_cost))


def rank_cells(
    texts: Sequence[str],
    samples: Sequence[MetricSample],
    direction: int,
    blocks: Sequence[Sequence[int]],
    is_cost: bool = False,
) -> list[Cell]:
    """Return cells with their marks, and with the best of each condition in bold.

    Args:
        texts: Each cell, beginning with its mean. Means with equal texts count as ties.
        samples: Statistics of each row.
        direction: 1 if larger values are better, -1 if smaller ones are, 0 for no ranking.
        blocks: The rows of each condition.
        is_cost: Whether the column is a cost. A method that sends nothing does not compete.
    """
    if is_cost:
        samples = [one if one.mean else one._replace(mean=nan) for one in samples]
    means = [text.partition(" ")[0] for text in texts]
    cells = [build_cell(text, one.caveats) for text, one in zip(texts, samples, strict=True)]
    for block in blocks:
        ranked = [row for row in block if _is_ranked(samples[row])]
        has_loser = len({means[row] for row in ranked}) > 1 or any(samples[x].text for x in block)
        if not has_loser or (best := find_best_row(samples, block, direction)) is None:
            continue
        for row in ranked:
            # An exploding loss varies so much that its interval always includes 0.
            has_grown = Caveat.GROWN_LOSS in samples[row].caveats
            if means[row] == means[best]:
                cells[row] = replace(cells[row], is_bold=True)
            elif not has_grown and is_indistinguishable(samples[best], samples[row]):
                cells[row] = replace(cells[row], marks=DAGGER + cells[row].marks)
    return cells


def find_best_row(
    samples: Sequence[MetricSample], rows: Sequence[int], direction: int
) -> int | None:
    """Return the best of the rows that can be ranked; None without one, or without a direction."""
    ranked = [row for row in rows if direction and _is_ranked(samples[row])]
    return max(ranked, key=lambda row: direction * samples[row].mean, default=None)


def _is_ranked(sample: MetricSample) -> bool:
    return sample.is_rankable and isfinite(sample.mean)


def explain_deviations(table: Table, repeats: str) -> list[str]:
    """Return the note on a table's means over `repeats`, such as "3 seeds"; [] for single runs."""
    if any(" ± " in cell.text for column in table.results for cell in column.cells):
        return [f"± is the standard deviation over {repeats}."] * bool(repeats)
    return [f"Results are means over {repeats}."] * bool(repeats)


def format_number(value: float) -> str:
    """Format a number with four significant digits, keeping all digits before the decimal point."""
    return f"{value:.0f}" if 1e4 <= abs(value) < 1e15 else f"{value:.4g}"


def format_mean_column(values: Sequence[tuple[float, float]], min_digits: int = 0) -> list[str]:
    """Format (mean, deviation) pairs with a common number of decimals; "-" for a nan mean.

    A deviation of nan means a single run. The smallest deviation gets one significant digit, and
    the smallest mean at most four, and at least `min_digits`.

    >>> format_mean_column([(0.9044, 0.0073), (0.8963, 0.0112), (0.5, 0.0), (0.5, float("nan"))])
    ['0.904 ± 0.007', '0.896 ± 0.011', '0.500 ± 0.000', '0.500']
    >>> format_mean_column([(12.52, 2.2e-15), (3.0, 0.0)]), format_mean_column([(3419.0, 105.4)])
    (['12.52', '3.00'], ['3419 ± 105'])
    >>> format_mean_column([(1.552e-12, 5e-14), (0.25, float("nan"))])
    ['1.55e-12 ± 5e-14', '2.50e-01']
    """
    clean = [(mean, 0.0 if one <= ROUNDING_TOLERANCE * abs(mean) else one) for mean, one in values]
    finite = [(mean, deviation) for mean, deviation in clean if isfinite(mean)]
    sizes = [abs(mean) for mean, _ in finite if mean] or [1.0]
    magnitude = floor(log10(min(sizes)))
    limit = max(0, MAX_DIGITS - 1 - magnitude)
    if deviations := [one for _, one in finite if one > 0 and isfinite(one)]:
        decimals = min(limit, max(0, -floor(log10(min(deviations)))))
    else:
        exact = (n for n in range(limit) if all(round(x, n) == round(x, limit) for x, _ in finite))
        decimals = next(exact, limit)
    if min_digits:
        decimals = max(decimals, min_digits - 1 - magnitude)
    is_narrow = max(sizes) < MAX_RATIO * min(sizes) or not decimals
    is_fixed_point = decimals <= MAX_DECIMALS and is_narrow and max(sizes) < 1e15
    mean_form, deviation_form = [f".{decimals}f"] * 2 if is_fixed_point else (".2e", ".0e")
    varies = any(deviation > 0 for _, deviation in finite)
    texts = list[str]()
    for mean, deviation in clean:
        spread = f" ± {deviation:{deviation_form}}" if varies and deviation >= 0 else ""
        texts.append("-" if isnan(mean) else f"{mean:{mean_form}}{spread}")
    return texts


def format_interval_columns(rows: Sequence[Sequence[float]]) -> tuple[list[str], list[str]]:
    """Format rows of (mean, lower bound, upper bound) as a column of means and one of intervals.

    All numbers get the same decimals: enough to show a quarter of the narrowest interval's width
    with two significant digits. A nan becomes "-".

    >>> format_interval_columns([(0.0213, 0.0191, 0.0235), (-0.2, -0.5, 0.1)])
    (['0.0213', '-0.2000'], ['[0.0191, 0.0235]', '[-0.5000, 0.1000]'])
    """
    widths = [(high - low) / 4 for x, low, high in rows if high - low > ROUNDING_TOLERANCE * abs(x)]
    sizes = widths or [abs(mean) / 10 for mean, _, _ in rows if isfinite(mean) and mean] or [10.0]
    decimals = max(0, 1 - floor(log10(min(sizes))))
    form = f"z.{decimals}f" if decimals <= MAX_DECIMALS else "z.2e"
    return (
        ["-" if isnan(mean) else f"{mean:{form}}" for mean, _, _ in rows],
        ["-" if isnan(low) else f"[{low:{form}}, {high:{form}}]" for _, low, high in rows],
    )
