"""The files comparison.csv, .md and .tex: differences between methods under each condition."""

from collections.abc import Sequence
from math import isfinite, isnan, nan
from pathlib import Path
from typing import Any, NamedTuple

import pandas as pd

from fedlocal.report.analysis.caveats import CAVEATS, Caveat, format_caveat_names, format_marks
from fedlocal.report.analysis.comparison_keys import (
    ComparisonKeys,
    Settings,
    describe_repeated_groups,
    get_row_values,
)
from fedlocal.report.analysis.final_metrics import FinalResults, get_metric_direction
from fedlocal.report.analysis.uncertainty import (
    MIN_PAIRS,
    SIGNIFICANCE_LEVEL,
    Difference,
    MetricSample,
    apply_holm_correction,
    compare_paired,
    compute_paired_differences,
    compute_sign_flip_p_value,
    count_pairs_for_significance,
)
from fedlocal.report.printing import DEFAULT_NAMES, DisplayNames, format_interval_columns
from fedlocal.report.tabular.paper_table import (
    Column,
    PaperTable,
    assemble_table,
    build_setting_columns,
    choose_column_heading_and_divisor,
)
from fedlocal.report.tabular.ranking import append_marks, explain_marks, find_best_index
from fedlocal.report.tabular.tables import write_csv

SEEDS_NOTE = (
    "a - b: mean difference over pairs of runs with the same seed, with its 95% t interval."
)
FOLDS_NOTE = (
    "a - b: mean difference over folds, with its 95% t interval, widened because the folds'"
    " training examples overlap (Nadeau and Bengio)."
)
P_VALUE_NOTE = (
    "p: two-sided sign-flip permutation test, Holm-corrected over the comparisons within one"
    " experimental condition."
)


class Comparison(NamedTuple):
    """A statistical comparison of two methods, a and b, under the same experimental condition.

    With `--against`, b is that baseline. Otherwise a is the best method of the condition.

    Attributes:
        metric: The metric that is compared.
        a: Settings of the first method.
        b: Settings of the second method.
        interval: Mean and confidence interval of a - b.
        p_uncorrected: P-value of the sign-flip test; nan under cross-validation, and for too few
            pairs of runs.
        p: The p-value, Holm-corrected over all comparisons of this condition.
        required_pairs: Fewest paired seeds with which `p` can be below 0.05; 0 under
            cross-validation.
        caveats: The caveats of both results.
    """

    metric: str
    a: Settings
    b: Settings
    interval: Difference
    p_uncorrected: float
    p: float
    required_pairs: int
    caveats: Sequence[Caveat] = ()


def compare_methods(
    final_results: FinalResults,
    metrics: Sequence[str],
    keys: ComparisonKeys,
    baseline_name: str | None = None,
) -> list[Comparison]:
    """Compare the methods with a baseline or the best method, for each metric and condition.

    A condition is a combination of the swept settings that are not part of a method, such as the
    data partition.

    Args:
        final_results: Results of all groups.
        metrics: Names of the metrics to compare.
        keys: Keys of the methods and of the conditions.
        baseline_name: Name of the baseline method, such as "fedavg"; None compares with the best
            method.

    Raises:
        ValueError: No two methods share a condition, or a condition has no single baseline.
    """
    rows = [group.settings for group in final_results.groups]
    blocks = [block for block in keys.group_by_condition(rows) if len(block) > 1]
    if not blocks:
        raise ValueError(_explain_no_comparable_methods(rows, keys))
    comparisons: list[Comparison] = []
    for metric in metrics:
        results = final_results.summarize_metric(metric)
        sign = get_metric_direction(metric, final_results.groups)
        for block in blocks:
            if baseline_name is None:
                best = block[find_best_index([results[at] for at in block], sign) or 0]
                pairs = [(best, at) for at in block if at != best]
            else:
                baseline = _find_baseline_row(baseline_name, block, rows, keys)
                pairs = [(at, baseline) for at in block if at != baseline]
            comparisons += _compare_pairs(metric, pairs, rows, results)
    return comparisons


def _explain_no_comparable_methods(rows: list[Settings], keys: ComparisonKeys) -> str:
    """Return the error message for a `--compare` that finds no two methods to compare.

    Either only one method has finished runs, or the methods also differ in other settings. The
    message names the remedy.
    """
    method_keys = ", ".join(keys.method_keys)
    conditions = [key for key in keys.conditions if len({row[key] for row in rows}) > 1]
    if len({get_row_values(row, keys.method_keys) for row in rows}) < 2 or not conditions:
        return (
            f"--compare: no two finished runs differ in {method_keys}; resume the unfinished runs"
        )
    return (
        f"--compare: no two runs differ in {method_keys} and agree in {', '.join(conditions)}; also"
        " name the keys that belong to the compared methods, as --compare"
        f" {keys.method_keys[0]},{conditions[0]}"
    )


def _find_baseline_row(
    baseline: str, row_indices: list[int], rows: list[Settings], keys: ComparisonKeys
) -> int:
    """Return the index in `rows` of the baseline method within one experimental condition.

    Args:
        baseline: The baseline's full name, such as "fedavg lr=0.1", or only "fedavg".
        row_indices: Indices of the rows that belong to the condition.
        rows: Settings of all groups of runs.
        keys: The config keys that identify methods and conditions.

    Raises:
        ValueError: No row or several rows match.
    """
    names = {at: _format_method_name(rows[at], keys) for at in row_indices}
    matches = [at for at in row_indices if names[at] == baseline]
    matches = matches or [at for at in row_indices if rows[at][keys.method_keys[0]] == baseline]
    if len(matches) != 1:
        condition = " ".join(f"{key}={rows[row_indices[0]][key]}" for key in keys.conditions)
        where = f" at {condition}" if condition else ""
        advice = "; --only selects a subset of the runs" if condition else ""
        raise ValueError(
            f"--against must name one compared method{where}: {', '.join(names.values())}; got"
            f" {baseline}{advice}"
        )
    return matches[0]


def _compare_pairs(
    metric: str, pairs: list[tuple[int, int]], rows: list[Settings], results: list[MetricSample]
) -> list[Comparison]:
    """Compute the difference, confidence interval and p-value of a metric for pairs of methods.

    Args:
        metric: Name of the metric.
        pairs: Indices (a, b) into `rows` and `results`. The p-values are Holm-corrected over these
            pairs, which all belong to one experimental condition.
        rows: Settings of each group of runs.
        results: Values of the metric for each group.
    """

    def get_comparable_result(at: int) -> MetricSample:
        # The costs of a diverged run are meaningless.
        one = results[at]
        return one if one.is_rankable else one._replace(values=dict.fromkeys(one.values, nan))

    samples = [(get_comparable_result(a), get_comparable_result(b)) for a, b in pairs]
    has_folds = bool(results[pairs[0][0]].test_train_ratio)
    p_values = [
        nan if has_folds else compute_sign_flip_p_value(compute_paired_differences(*pair))
        for pair in samples
    ]
    required_pairs = 0 if has_folds else count_pairs_for_significance(len(pairs))
    corrected = apply_holm_correction(p_values)
    return [
        Comparison(
            metric,
            rows[a],
            rows[b],
            compare_paired(*pair),
            one,
            p,
            required_pairs,
            [*results[a].caveats, *results[b].caveats],
        )
        for (a, b), pair, one, p in zip(pairs, samples, p_values, corrected, strict=True)
    ]


def build_comparison_table(
    comparisons: Sequence[Comparison],
    final_results: FinalResults,
    keys: ComparisonKeys,
    names: DisplayNames = DEFAULT_NAMES,
) -> PaperTable:
    """Format the pairwise differences between methods as a table, with intervals and p-values.

    A difference is bold if its 95 % confidence interval excludes 0.
    """
    no_bold = [False] * len(comparisons)
    cells = dict[int, tuple[str, str, str]]()
    metrics = [*dict.fromkeys(one.metric for one in comparisons)]
    for metric in metrics:
        heading, divisor = choose_column_heading_and_divisor(final_results, metric, metrics, names)
        indices = [at for at, one in enumerate(comparisons) if one.metric == metric]
        numbers = [[value / divisor for value in comparisons[at].interval[1:]] for at in indices]
        texts = zip(*format_interval_columns(numbers), strict=True)
        cells |= {at: (heading, *text) for at, text in zip(indices, texts, strict=True)}
    headings, means, intervals = zip(*(cells[at] for at in sorted(cells)), strict=True)
    marks = [format_marks(one.caveats) for one in comparisons]
    is_significant = [one.interval.low > 0 or one.interval.high < 0 for one in comparisons]
    columns = [Column("metric", [*headings], no_bold)] * (len(metrics) > 1)
    columns += build_setting_columns([one.a for one in comparisons], keys.conditions, names)
    columns += [
        Column(
            "a",
            [names.format_settings(one.a, keys.method_keys, "") for one in comparisons],
            no_bold,
        ),
        Column(
            "b",
            [names.format_settings(one.b, keys.method_keys, "") for one in comparisons],
            no_bold,
        ),
        Column("pairs", [str(one.interval.pairs) for one in comparisons], no_bold),
        Column("a - b", [*map(append_marks, means, marks, strict=True)], is_significant),
        Column("95% interval", [*intervals], no_bold),
    ]
    notes = [f"Shown: {headings[0]}."] * (len(metrics) == 1)
    notes += [SEEDS_NOTE if comparisons[0].required_pairs else FOLDS_NOTE]
    notes += ["Bold: the interval does not include 0."] * any(is_significant)
    if not all(isnan(one.p) for one in comparisons):
        columns.append(Column("p", [_format_p_value(one.p) for one in comparisons], no_bold))
        notes.append(P_VALUE_NOTE)
    notes += _list_comparison_footnotes(comparisons) + describe_repeated_groups(
        final_results.groups, names
    )
    table = assemble_table(columns)
    return table._replace(notes=[*notes, *explain_marks(table.texts)])


def write_comparison(
    comparisons: Sequence[Comparison], keys: ComparisonKeys, table: PaperTable, output_folder: Path
) -> None:
    """Write the differences between methods to comparison.csv, .md and .tex in `output_folder`.

    The CSV file has `comparisons` at full precision; the other two have the formatted `table`.
    """
    rows = [_build_csv_row(one, keys) for one in comparisons]
    write_csv(pd.DataFrame(rows, dtype=object), output_folder / "comparison.csv")
    for kind in ("md", "tex"):
        table.write(output_folder / f"comparison.{kind}")


def _format_method_name(row: Settings, keys: ComparisonKeys) -> str:
    """Format the settings that identify a compared method as a name such as "fedavg lr=0.1"."""
    first, *others = keys.method_keys
    return " ".join([row[first], *(f"{key}={row[key]}" for key in others if row[key])]).strip()


def _build_csv_row(comparison: Comparison, keys: ComparisonKeys) -> dict[str, Any]:
    """Return a row of comparison.csv: the condition's settings, both methods and the statistics."""
    a = _format_method_name(comparison.a, keys)
    b = _format_method_name(comparison.b, keys)
    numbers = comparison.interval._asdict() | {
        "p": comparison.p,
        "p_uncorrected": comparison.p_uncorrected,
    }
    results = {"metric": comparison.metric, "a": a, "b": b}
    results |= {key: None if isnan(value) else value for key, value in numbers.items()}
    results["seeds_needed"] = (
        comparison.required_pairs if comparison.interval.pairs < comparison.required_pairs else None
    )
    results[CAVEATS] = format_caveat_names(comparison.caveats)
    settings = {
        f"given {key}" if key in results else key: comparison.a[key] for key in keys.conditions
    }
    return settings | results


def _format_p_value(value: float) -> str:
    """Format a p-value with three decimals, or as "< 0.001"; "-" for nan."""
    if isnan(value):
        return "-"
    return f"{value:.3f}" if value >= 0.001 else "< 0.001"


def _list_comparison_footnotes(comparisons: Sequence[Comparison]) -> list[str]:
    """Return footnotes on why comparisons lack a difference or an interval, or need more seeds."""
    notes = list[str]()
    if required := [
        one.required_pairs for one in comparisons if one.interval.pairs < one.required_pairs
    ]:
        notes.append(f"A p below {SIGNIFICANCE_LEVEL} needs {max(required)} seeds or more.")
    if not all(isfinite(one.interval.difference) for one in comparisons):
        notes.append(
            "A difference is undefined if the methods have no common seed, or if a run has no"
            " value."
        )
    intervals = (one.interval for one in comparisons)
    if any(one.pairs > 1 and isfinite(one.difference) and isnan(one.low) for one in intervals):
        notes.append(f"Fewer than {MIN_PAIRS} pairs with equal differences give no interval.")
    return notes
