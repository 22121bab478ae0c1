"""Scales, limits and ticks of a plot."""

from collections.abc import Sequence
from itertools import pairwise
from math import ceil, inf, isfinite, log10
from typing import Any

from fedlocal.report.analysis.series import Series

# Ratio of the last loss to the smallest first loss that counts as divergence, as in `guard.loss`.
DIVERGENCE_RATIO = 100
# Inches that a tick label needs along each axis, including spacing.
TICK_INCHES = {"x": 0.55, "y": 0.3}
SUPERSCRIPTS = str.maketrans("-0123456789", "⁻⁰¹²³⁴⁵⁶⁷⁸⁹")


def limit_loss_axis(plot: Any, curves: Sequence[Series]) -> None:
    """Fit the y range of a loss plot to the curves that have not diverged."""
    if limits := find_loss_range(curves):
        plot.dataLim.intervaly = limits


def find_loss_range(curves: Sequence[Series]) -> tuple[float, float] | None:
    """Return the range of the curves that have not diverged; None if all or none have.

    A curve also counts as diverged if its last loss exceeds both 100 and 100 times the smallest
    initial loss of all curves.
    """
    edges = [zip(one.mean, *compute_band_edges(one), strict=True) for one in curves]
    finite = [[point for point in one if isfinite(point[0])] for one in edges]
    lines = [(curve, points) for curve, points in zip(curves, finite, strict=True) if points]
    highest = DIVERGENCE_RATIO * max(1.0, min((points[0][0] for _, points in lines), default=1.0))
    kept = [
        points for curve, points in lines if points[-1][0] <= highest and not curve.has_diverged
    ]
    if not kept or len(kept) == len(lines):
        return None
    in_view = [point for points in kept for point in points]
    return min(low for _, low, _ in in_view), max(high for *_, high in in_view)


def find_divergence_point(curve: Series, highest: float = inf) -> tuple[float, float] | None:
    """Return the last point of a diverged curve, lowered to `highest`; None for other curves."""
    points = [(x, y) for x, y in zip(curve.x, curve.mean, strict=True) if isfinite(y)]
    if not (curve.has_diverged and points):
        return None
    # The mark belongs where the line leaves the plot for good.
    shown = [at for at, (_, y) in enumerate(points) if y <= highest]
    x, y = points[min(shown[-1] + 1, len(points) - 1) if shown else 0]
    return x, min(y, highest)


def mark_divergence(plot: Any, curve: Series, color: str) -> None:
    """Draw a cross at the end of a diverged curve, after the plot has got its limits."""
    if point := find_divergence_point(curve, plot.dataLim.y1):
        plot.scatter(*point, s=45, marker="X", color=color, edgecolors="black", lw=0.5, zorder=5)


def is_line_above_y_range(line: Any) -> bool:
    """Return whether a matplotlib line has points, and each is above the y range or is nan."""
    values = line.get_ydata()
    return len(values) > 0 and not any(value <= line.axes.dataLim.y1 for value in values)


def compute_band_edges(curve: Series) -> tuple[list[float], list[float]]:
    """Return (mean - deviation, mean + deviation) of a curve; the mean twice if it has no band."""
    spread = curve.deviation if curve.has_band else [0.0] * len(curve.mean)
    pairs = list(zip(curve.mean, spread, strict=True))
    return [mean - width for mean, width in pairs], [mean + width for mean, width in pairs]


def has_wide_range(values: list[float], min_ratio: float) -> bool:
    """Return whether all values are positive, and max / min is at least `min_ratio`.

    Values that are not finite do not count.
    """
    finite = [value for value in values if isfinite(value)]
    return bool(finite) and min(finite) > 0 and max(finite) >= min_ratio * min(finite)


def set_axis_scale_and_ticks(
    plot: Any, axis_name: str, values: list[float], min_log_ratio: float, axis_inches: float
) -> None:
    """Choose a linear or logarithmic scale for an axis, and as many ticks as fit.

    Args:
        plot: Plot with its lines.
        axis_name: "x" or "y".
        values: Values that decide the scale; values above the view are ignored.
        min_log_ratio: Minimum ratio of the largest to the smallest value for a logarithmic scale.
        axis_inches: Length of the axis.
    """
    from matplotlib.ticker import LogLocator, MaxNLocator, NullFormatter

    axis = getattr(plot, f"{axis_name}axis")
    max_ticks = max(2, int(axis_inches / TICK_INCHES[axis_name]))
    low, high = getattr(plot.dataLim, f"interval{axis_name}")
    if not has_wide_range([value for value in values if value <= high], min_log_ratio):
        plot.set(**{f"{axis_name}scale": "linear"})
        axis.set_major_locator(MaxNLocator(min(max_ticks, 8), steps=[1, 2, 2.5, 5, 10]))
        return
    plot.set(**{f"{axis_name}scale": "log"})
    decades = log10(high / (low if low > 0 else getattr(plot.dataLim, f"minpos{axis_name}")))
    axis.set_major_locator(LogLocator(numticks=max(2, min(max_ticks, ceil(decades) + 2))))
    axis.set_major_formatter(format_tick)
    # The labels 1, 2 and 5 are 0.3 decades apart, 1 and 3 nearly 0.5.
    if decades <= min(2, 0.3 * max_ticks):
        minor_ticks = (2, 5)
    elif decades <= 0.47 * max_ticks and decades < 3:
        minor_ticks = (3,)
    else:
        minor_ticks = ()
    axis.set_minor_locator(LogLocator(subs=minor_ticks or "all"))
    axis.set_minor_formatter(format_tick if minor_ticks else NullFormatter())


def set_x_ticks_at_values(plot: Any, values: Sequence[float], axis_inches: float) -> None:
    """Put the x ticks at the sorted `values`, if their labels fit on an axis `axis_inches` long."""
    positions = [log10(value) if plot.get_xscale() == "log" else value for value in values]
    gaps = [after - before for before, after in pairwise(positions)]
    if gaps and min(gaps) * axis_inches >= TICK_INCHES["x"] * sum(gaps):
        plot.set_xticks(values, [format_tick(value) for value in values])
        plot.set_xticks([], minor=True)


def format_tick(value: float, position: int | None = None) -> str:
    """Return the label of a tick; matplotlib also passes its position.

    >>> [format_tick(value) for value in (0.25, 3e6, 1e-5)]
    ['0.25', '3·10⁶', '10⁻⁵']
    """
    mantissa, _, exponent = f"{value:g}".partition("e")
    if not exponent:
        return mantissa
    power = "10" + str(int(exponent)).translate(SUPERSCRIPTS)
    return power if mantissa == "1" else f"{mantissa}·{power}"
