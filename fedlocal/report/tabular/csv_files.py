"""The plain numbers of runs, groups and targets, for the .csv files."""

import csv
from collections.abc import Iterable, Mapping, Sequence
from math import isfinite, nan
from pathlib import Path
from typing import Any

import numpy as np

from fedlocal.report.analysis.clocks import compute_download_seconds
from fedlocal.report.analysis.metrics import (
    AXES,
    BYTE_COSTS,
    REGION_COSTS,
    Row,
    choose_accuracy_metric,
    get_final_metric,
    is_evaluation_metric,
)
from fedlocal.report.analysis.results import TARGET_COSTS, Target
from fedlocal.report.runs import FinishedRun
from fedlocal.report.selection.columns import list_stated_keys
from fedlocal.report.selection.groups import Caveat, Group, list_runs
from fedlocal.report.settings import format_setting_value
from fedlocal.utils.text import escape_csv_cell

CAVEATS = "caveats"


def write_csv(rows: Sequence[Mapping[str, Any]], path: Path) -> None:
    """Write rows with full precision, escaping texts that look like formulas."""
    keys = dict.fromkeys(key for row in rows for key in row)
    with path.open("w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file, lineterminator="\n")
        for line in (keys, *(map(row.get, keys) for row in rows)):
            writer.writerow(escape_csv_cell(format_setting_value(value)) for value in line)


def format_caveat_names(caveats: Iterable[Caveat]) -> str:
    """Return a cell of the column `caveats`.

    >>> format_caveat_names([Caveat.DIVERGED, Caveat.GRID_EDGE])
    'grid_edge diverged'
    """
    found = {*caveats}
    return " ".join(one.name.lower() for one in Caveat if one in found)


def list_result_columns(runs: Sequence[FinishedRun]) -> list[str]:
    """Return the standard result columns and the runs' further metrics.

    The clients' local loss is among them if no model was evaluated.
    """
    available = dict.fromkeys(key for run in runs for row in run.history[-1:] for key in row)
    available |= dict.fromkeys(key for run in runs for key in run.summary)
    objective = ["train_objective"] * ("train_objective" in available)
    further = filter(is_evaluation_metric, available)
    scores = dict.fromkeys(["train_loss", *objective, "test_loss", "test_accuracy", *further])
    is_evaluated = any(get_final_metric(run, key) is not None for run in runs for key in scores)
    first = ["tokens"] * ("tokens" in available) + ["local_loss"] * (not is_evaluated)
    costs = [*BYTE_COSTS, *(key for key in REGION_COSTS if key in available), "sim_seconds"]
    return ["round", "local_steps", *first, *scores, *costs, "wall_seconds"]


def tabulate_runs(runs: Sequence[FinishedRun], keys: Sequence[str] | None = None) -> list[Row]:
    """Return a row per run: its `keys`, by default the stated ones, and its final metrics."""
    keys = list_stated_keys(runs) if keys is None else keys
    results = list_result_columns(runs)
    return [
        {"run": run.label}
        | {key: run.get_setting(key) for key in keys}
        | {key: get_final_metric(run, key) for key in results}
        | {CAVEATS: format_caveat_names(Group(run.label, {}, (run,)).collect_caveats())}
        for run in runs
    ]


def tabulate_groups(groups: Sequence[Group]) -> list[Row]:
    """Return a row per group: its settings, its seeds, and each result with its deviation."""
    results = list_result_columns(list_runs(groups))
    return [
        {**group.all_settings, "n": group.size, "seeds": format_seeds(group)}
        | compute_column_statistics(
            {x: [get_final_metric(run, x) for run in group.runs] for x in results}
        )
        | {CAVEATS: format_caveat_names(group.collect_caveats())}
        for group in groups
    ]


def tabulate_target_costs(groups: Sequence[Group], target: Target) -> list[Row]:
    """Return a row per group: how many of its runs reach a target and, if all do, their costs."""
    has_downloads = any(map(compute_download_seconds, list_runs(groups)))
    is_accuracy = target.metric == choose_accuracy_metric(groups)
    rows = list[Row]()
    for group in groups:
        # The number of rounds may be a setting, too.
        row: Row = {"given " * (k in AXES) + k: value for k, value in group.all_settings.items()}
        row |= {} if is_accuracy else {"target metric": target.metric}
        row |= {"target": target.value, "n": group.size, "reached": target.count_hits(group)}
        costs = {name: target.list_costs(group.runs, cost) for cost, name in TARGET_COSTS.items()}
        row |= compute_column_statistics(costs)
        row[CAVEATS] = format_caveat_names(group.collect_caveats())
        if has_downloads:
            seconds = [*map(compute_download_seconds, group.runs)]
            row |= compute_column_statistics({"copies_seconds": seconds})
        rows.append(row)
    return rows


def compute_column_statistics(columns: Mapping[str, list[Any]]) -> dict[str, float | None]:
    """Compute mean and sample standard deviation of each column; None where a value is missing.

    Both are rounded to six significant digits, but keep all digits before the decimal point.

    >>> compute_column_statistics({"loss": [1.0, 4.0], "acc": [0.5, None]})
    {'loss': 2.5, 'loss_std': 2.12132, 'acc': None, 'acc_std': None}
    """

    def round_value(value: Any) -> float:
        return float(f"{value:.0f}" if abs(value) >= 1e6 else f"{value:.6g}")

    row = dict[str, float | None]()
    for key, values in columns.items():
        # A diverged seed has no finite value, so the mean is nan.
        numbers = [] if None in values else [x if isfinite(x) else nan for x in values]
        row[key] = round_value(np.mean(numbers)) if numbers else None
        row[f"{key}_std"] = round_value(np.std(numbers, ddof=1)) if len(numbers) > 1 else None
    return row


def format_seeds(group: Group) -> str:
    """Return the seeds of a group's runs, separated by spaces."""
    return " ".join(dict.fromkeys(str(run.summary.get("seed", "")) for run in group.runs)).strip()
