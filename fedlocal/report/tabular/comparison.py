"""The differences between methods under each condition, with intervals and p-values."""

from collections.abc import Sequence
from math import isfinite, isnan, nan
from typing import NamedTuple

from fedlocal.report.analysis import uncertainty
from fedlocal.report.analysis.metrics import Row
from fedlocal.report.analysis.results import Measure, Results, get_metric_direction
from fedlocal.report.names import DisplayNames
from fedlocal.report.notes.protocols import note_repeated_groups
from fedlocal.report.selection.columns import ComparisonKeys
from fedlocal.report.selection.groups import Caveat, Group, list_settings
from fedlocal.report.settings import Settings, count_combinations
from fedlocal.report.tabular.columns import (
    build_setting_columns,
    choose_measure_unit,
    find_best_row,
    format_interval_columns,
)
from fedlocal.report.tabular.csv_files import CAVEATS, format_caveat_names
from fedlocal.report.tabular.table import Column, Table, build_cell

SEEDS_NOTE = (
    "a - b: mean difference over pairs of runs with the same seed, with its 95% t interval."
)
FOLDS_NOTE = (
    "a - b: mean difference over folds, with its 95% t interval, widened because the folds'"
    " training examples overlap (Nadeau and Bengio)."
)
UNDEFINED_NOTE = (
    "A difference is undefined if the methods have no common seed, or if a run has no value."
)
P_VALUE_NOTE = (
    "p: two-sided sign-flip permutation test, Holm-corrected over the comparisons within one"
    " experimental condition."
)


class Comparison(NamedTuple):
    """A statistical comparison of two methods under the same condition.

    Attributes:
        measure: What is compared.
        a: The first method; without `--against`, the best one of the condition.
        b: The second method; with `--against`, that baseline.
        interval: Mean and confidence interval of a - b.
        p_uncorrected: P-value of the sign-flip test; nan for folds, and for too few pairs.
        p: The p-value, Holm-corrected over all comparisons of this condition.
        required_pairs: Fewest paired seeds with which `p` can be below 0.05; 0 for folds.
        caveats: The caveats of both results.
    """

    measure: Measure
    a: Group
    b: Group
    interval: uncertainty.Difference
    p_uncorrected: float
    p: float
    required_pairs: int
    caveats: frozenset[Caveat]


def compare_methods(
    results: Results, measures: Sequence[Measure], keys: ComparisonKeys, baseline_name: str | None
) -> list[Comparison]:
    """Compare the methods of each condition with a baseline, or else with the best of them.

    Raises:
        ValueError: No two methods share a condition, or a condition has no single baseline.
    """
    groups = results.groups
    rows = list_settings(groups)
    if not (blocks := [block for block in keys.group_by_condition(rows) if len(block) > 1]):
        raise ValueError(_explain_no_comparable_methods(rows, keys))
    comparisons = list[Comparison]()
    for measure in measures:
        # The costs of a diverged run are meaningless.
        samples = [
            one if one.is_rankable else one._replace(values=dict.fromkeys(one.values, nan))
            for one in results.summarize(measure)
        ]
        direction = get_metric_direction(measure.name, groups)
        for block in blocks:
            if baseline_name is None:
                best = find_best_row(samples, block, direction)
                best = block[0] if best is None else best
                pairs = [(best, at) for at in block if at != best]
            else:
                baseline = block[_find_baseline(baseline_name, [groups[at] for at in block], keys)]
                pairs = [(at, baseline) for at in block if at != baseline]
            has_folds = bool(samples[pairs[0][0]].test_train_ratio)
            differences = (
                uncertainty.compute_paired_differences(samples[a], samples[b]) for a, b in pairs
            )
            p_values = [
                nan if has_folds else uncertainty.compute_sign_flip_p_value(x) for x in differences
            ]
            required = 0 if has_folds else uncertainty.count_pairs_for_significance(len(pairs))
            for (a, b), raw, p in zip(
                pairs, p_values, uncertainty.apply_holm_correction(p_values), strict=True
            ):
                interval = uncertainty.compare_paired(samples[a], samples[b])
                caveats = samples[a].caveats | samples[b].caveats
                statistics = interval, raw, p, required, caveats
                comparisons.append(Comparison(measure, groups[a], groups[b], *statistics))
    return comparisons


def _explain_no_comparable_methods(rows: list[Settings], keys: ComparisonKeys) -> str:
    method_keys = ", ".join(keys.method_keys)
    conditions = [key for key in keys.conditions if count_combinations(rows, [key]) > 1]
    if count_combinations(rows, keys.method_keys) < 2 or not conditions:
        remedy = "resume the unfinished runs"
        return f"--compare: no two finished runs differ in {method_keys}; {remedy}"
    return (
        f"--compare: no two runs differ in {method_keys} and agree in {', '.join(conditions)}; also"
        " name the keys that belong to the compared methods, as --compare"
        f" {keys.method_keys[0]},{conditions[0]}"
    )


def _find_baseline(name: str, groups: list[Group], keys: ComparisonKeys) -> int:
    """Return the index of the method with a name such as "fedavg lr=0.1", or only "fedavg"."""
    names = [_format_method_name(group, keys.method_keys) for group in groups]

    def has_settings(group: Group) -> bool:
        method = group.settings[keys.method_keys[0]]
        stated = {f"{key}={value}" for key, value in group.all_settings.items()}
        return f"{name} ".startswith(f"{method} ") and stated >= {*name[len(method) :].split()}

    matches = [at for at, one in enumerate(names) if one == name]
    if len(matches := matches or [at for at, one in enumerate(groups) if has_settings(one)]) != 1:
        condition = " ".join(f"{key}={groups[0].settings[key]}" for key in keys.conditions)
        advice = condition and "; --only selects a subset of the runs"
        raise ValueError(
            f"--against must name one compared method{condition and f' at {condition}'}:"
            f" {', '.join(names)}; got {name}{advice}"
        )
    return matches[0]


def _format_method_name(group: Group, keys: Sequence[str]) -> str:
    first, *others = keys
    row = {**group.all_settings, **group.settings}
    return " ".join([row[first], *(f"{key}={row[key]}" for key in others if row[key])]).strip()


def build_comparison_table(
    comparisons: Sequence[Comparison], results: Results, keys: ComparisonKeys, names: DisplayNames
) -> Table:
    """Build a table of differences, which are bold if their interval excludes 0."""
    measures = [*dict.fromkeys(one.measure for one in comparisons)]
    headings = list[str]()
    means = list[str]()
    intervals = list[str]()
    for measure in measures:
        heading, size = choose_measure_unit(results, measure, measures, names)
        some = (one.interval for one in comparisons if one.measure == measure)
        numbers = [[value / size for value in interval[1:]] for interval in some]
        texts = format_interval_columns(numbers)
        headings += [heading] * len(numbers)
        means += texts[0]
        intervals += texts[1]
    cells = [
        build_cell(text, one.caveats, one.interval.low > 0 or one.interval.high < 0)
        for text, one in zip(means, comparisons, strict=True)
    ]
    settings = [Column.from_texts("metric", headings)] * (len(measures) > 1)
    conditions = [one.a.settings for one in comparisons]
    settings += build_setting_columns(conditions, keys.conditions, names)
    for side in ("a", "b"):
        rows = (getattr(one, side).settings for one in comparisons)
        methods = (names.format_settings(row, keys.method_keys, "") for row in rows)
        settings.append(Column.from_texts(side, methods))
    columns = [Column.from_texts("pairs", (str(one.interval.pairs) for one in comparisons))]
    columns += [Column("a - b", cells), Column.from_texts("95% interval", intervals)]
    notes = [f"Shown: {headings[0]}."] * (len(measures) == 1)
    notes += [SEEDS_NOTE if comparisons[0].required_pairs else FOLDS_NOTE]
    notes += ["Bold: the interval does not include 0."] * any(cell.is_bold for cell in cells)
    if not all(isnan(one.p) for one in comparisons):
        p_values = (one.p for one in comparisons)
        texts = ("-" if isnan(p) else "< 0.001" if p < 0.001 else f"{p:.3f}" for p in p_values)
        columns.append(Column.from_texts("p", texts))
        notes.append(P_VALUE_NOTE)
    if needed := [x.required_pairs for x in comparisons if x.interval.pairs < x.required_pairs]:
        notes.append(
            f"A p below {uncertainty.SIGNIFICANCE_LEVEL} needs {max(needed)} seeds or more."
        )
    differences = [one.interval for one in comparisons]
    if not all(isfinite(one.difference) for one in differences):
        notes.append(UNDEFINED_NOTE)
    if any(one.pairs > 1 and isfinite(one.difference) and isnan(one.low) for one in differences):
        notes.append(
            f"Fewer than {uncertainty.MIN_PAIRS} pairs with equal differences give no interval."
        )
    table = Table(settings, columns, notes + note_repeated_groups(results.groups, names))
    return table.add_notes(table.explain_marks())


def tabulate_comparisons(
    comparisons: Sequence[Comparison], keys: ComparisonKeys, implied_keys: Sequence[str]
) -> list[Row]:
    """Return the rows of comparison.csv: the condition, both methods and the statistics."""
    method_keys = [*keys.method_keys, *implied_keys]
    rows = list[Row]()
    for one in comparisons:
        numbers = one.interval._asdict() | {"p": one.p, "p_uncorrected": one.p_uncorrected}
        row = {
            "metric": one.measure.name,
            "a": _format_method_name(one.a, method_keys),
            "b": _format_method_name(one.b, method_keys),
            **{key: None if isnan(value) else value for key, value in numbers.items()},
            "seeds_needed": one.required_pairs if one.interval.pairs < one.required_pairs else None,
            CAVEATS: format_caveat_names(one.caveats),
        }
        rows.append({"given " * (k in row) + k: one.a.settings[k] for k in keys.conditions} | row)
    return rows
