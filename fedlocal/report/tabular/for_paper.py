"""Write a report's tables for a paper: the results, and optionally their differences."""

from collections.abc import Sequence
from typing import NamedTuple

from fedlocal.report.analysis.by_client import (
    CLIENT,
    list_prediction_metrics,
    split_groups_by_test_client,
)
from fedlocal.report.analysis.comparison_keys import ComparisonKeys, split_comparison_keys
from fedlocal.report.analysis.final_metrics import FinalResults
from fedlocal.report.analysis.series import REGION_COSTS, collect_cost_display_names
from fedlocal.report.analysis.target import has_stopped_at_target
from fedlocal.report.overrides import SCHEDULED_FOR
from fedlocal.report.report import Report
from fedlocal.report.runs import Group
from fedlocal.report.selection.groups import select_finished_groups
from fedlocal.report.tabular.chosen_values import describe_tuning
from fedlocal.report.tabular.comparison import (
    Comparison,
    build_comparison_table,
    compare_methods,
)
from fedlocal.report.tabular.paper_table import PaperTable, build_sweep_table
from fedlocal.report.tabular.published import find_published_metrics

COSTS = ("uplink_bytes", "downlink_bytes", "sim_seconds")


class PaperTables(NamedTuple):
    """The publication-ready tables of a report.

    Attributes:
        results: Table of the final results.
        comparison_keys: Keys of the compared methods and of the conditions.
        differences: Pairwise comparisons of the methods; empty without `--compare`.
        comparison: Table of those comparisons; None without `--compare`.
    """

    results: PaperTable
    comparison_keys: ComparisonKeys
    differences: Sequence[Comparison] = ()
    comparison: PaperTable | None = None


def build_paper_tables(
    report: Report,
    columns: Sequence[str] = (),
    pivot_keys: Sequence[str] = (),
    baseline_name: str | None = None,
) -> PaperTables:
    """Build the table of results and, with `--compare`, the table of pairwise differences.

    Args:
        report: The report, with the compared settings and the display names.
        columns: Metrics to show. The default is the accuracies (or else a loss), the bytes and the
            simulated time. If `pivot_keys` is given, the default is only the main metric. Runs that
            have stopped at a target show their costs to it.
        pivot_keys: Config keys whose values become columns instead of rows. The key `client` gives
            one column per client.
        baseline_name: The method that all others are compared with; None for the best one.

    Raises:
        ValueError: An option does not fit the runs.
    """
    groups = report.displayed_groups
    design = report.figure_options
    tuned = report.tuning
    scores = [
        *dict.fromkeys([*find_published_metrics(groups), *FinalResults(groups).default_metrics])
    ]
    if is_by_client := CLIENT in pivot_keys and CLIENT not in groups[0].settings:
        groups = _split_results_by_client(groups, columns)
        scores = ["auc" if "auc" in list_prediction_metrics(groups) else "accuracy"]
    finals = FinalResults(groups, report.target)
    rows = [group.settings for group in groups]
    comparison_keys = split_comparison_keys(rows, design.compared)
    region_costs = [key for key in REGION_COSTS if key in collect_cost_display_names(groups)]
    costs = [*COSTS, *region_costs]
    if (
        report.has_stated_target
        and any(has_stopped_at_target(x) for one in groups for x in one.runs)
        and not is_by_client
    ):
        # The final scores of such runs say only how far their last round has passed the target.
        scores, costs = ["seconds"], ["rounds", "bytes"]
    metrics = columns or (scores[:1] if pivot_keys else [*scores, *costs])
    table_finals = finals
    table_keys = comparison_keys
    if tuned is not None and not pivot_keys:
        chosen = {
            id(one.runs): row for one, row in zip(tuned.groups, tuned.best_values, strict=True)
        }
        tuned_groups = [
            one._replace(settings=one.settings | chosen[id(one.runs)]) for one in groups
        ]
        keys = [*comparison_keys.method_keys, *tuned.best_values[0]]
        table_finals = finals._replace(groups=tuned_groups)
        table_keys = comparison_keys._replace(method_keys=keys)
    results = build_sweep_table(table_finals, metrics, table_keys, pivot_keys, design.names)
    notes = list[str]()
    if SCHEDULED_FOR in comparison_keys.conditions:
        notes.append(f"{SCHEDULED_FOR}: the run keeps the schedule of the length it began with.")
    if len(select_finished_groups(groups)) < len(groups):
        notes.append("Unfinished runs are shown at their last evaluation, and are not compared.")
    if tuned is not None:
        notes += describe_tuning(tuned, design.names)
    # The privacy cost of a choice counts the runs that `--best` has left out, too.
    notes += report.run_table_notes
    paper = PaperTables(results.add_notes(notes), comparison_keys)
    if not design.compared:
        return paper
    finals = finals._replace(groups=select_finished_groups(groups))
    differences = compare_methods(finals, columns or scores[:1], comparison_keys, baseline_name)
    table = build_comparison_table(differences, finals, comparison_keys, design.names)
    return paper._replace(differences=differences, comparison=table.add_notes(notes))


def _split_results_by_client(groups: list[Group], columns: Sequence[str]) -> list[Group]:
    """Split each group's test results by client, for a table with a column per client.

    Raises:
        ValueError: The runs stored no per-client predictions, or a metric in `columns` cannot be
            computed from them.
    """
    parts = split_groups_by_test_client(groups)
    scores = list_prediction_metrics(groups)
    if len({part.settings[CLIENT] for part in parts}) < 2:
        raise ValueError(
            "--across client needs classification runs that are tested on each of 2 to 20 clients"
            " and store predictions.npz; run with evaluate.clients=true. For a regression, each"
            " run's clients.csv has the scores of its clients"
        )
    if unknown := [metric for metric in columns if metric not in scores]:
        raise ValueError(f"--across client has the columns {', '.join(scores)}, got {unknown[0]}")
    return parts
