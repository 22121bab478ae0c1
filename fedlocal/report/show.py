"""Tables of runs and rounds on the terminal."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from itertools import accumulate
from pathlib import Path
from typing import Any

from rich import table as rich_table
from rich.cells import cell_len
from rich.console import Console
from rich.filesize import decimal

from fedlocal.report.analysis.metrics import Row, find_standardized_columns, is_main_error
from fedlocal.report.names import DEFAULT_NAMES, DisplayNames
from fedlocal.report.runs import read_run
from fedlocal.report.selection.groups import Group
from fedlocal.report.settings import build_labels_from_settings, shorten_keys
from fedlocal.report.tabular.published import (
    PublishedComparison,
    build_published_table,
    compare_with_published,
)
from fedlocal.report.tabular.table import Column, Table
from fedlocal.utils.outputs import show_lines
from fedlocal.utils.text import escape_control_characters, escape_rich

# Key in the row: heading, format.
COLUMNS: dict[str, tuple[str, Callable[[Any], str]]] = {
    "local_loss": ("local loss", "{:.4g}".format),
    "train_loss": ("train loss", "{:.4g}".format),
    "train_objective": ("objective", "{:.4g}".format),
    "test_loss": ("test loss", "{:.4g}".format),
    "test_accuracy": ("test acc", "{:.4f}".format),
    "test_perplexity": ("perplexity", "{:.4g}".format),
    "test_r2": ("test R2", "{:.4f}".format),
    "client_loss_mean": ("mean client loss", "{:.4g}".format),
    "client_accuracy_mean": ("mean client acc", "{:.4f}".format),
    "client_accuracy_std": ("std of client acc", "{:.4f}".format),
    "client_accuracy_worst10": ("acc of worst 10% of clients", "{:.4f}".format),
    "client_accuracy_p10": ("10th percentile of client acc", "{:.4f}".format),
    "attack_success": ("attack success", "{:.4f}".format),
    "epsilon": ("epsilon", "{:.3g}".format),
    "uplink_bytes": ("up", decimal),
    "downlink_bytes": ("down", decimal),
    "region_uplink_bytes": ("regions up", decimal),
    "region_downlink_bytes": ("regions down", decimal),
    "sim_seconds": ("simulated s", "{:.4g}".format),
    "wall_seconds": ("wall s", "{:.3g}".format),
}
# Columns that are shown where another one is empty. Data or parts of models on other machines have
# no train loss, and numbers to predict no accuracy.
FALLBACK_COLUMNS = {
    "local_loss": "train_loss",
    "test_loss": "test_accuracy",
    "client_loss_mean": "client_accuracy_mean",
    "client_accuracy_p10": "client_accuracy_worst10",
}
# Columns that give a run's folder and length, and are not settings.
RUN_COLUMNS = ("run", "round", "local_steps")
# Settings of up to this many characters are never wrapped.
MAX_UNWRAPPED_CHARS = 20


def show_table(table: Table, repeats_all_settings: bool = True) -> None:
    """Print a table with its notes; an asterisk replaces bold type.

    Results that exceed the terminal's width continue in further tables, which repeat the settings,
    or only the first of them.
    """
    console = _create_console()
    settings, results = ([*map(_list_texts, one)] for one in (table.settings, table.results))
    while results:
        widths = accumulate(_measure_width(texts) + 2 for texts in results)
        room = console.width - _measure_settings(settings)
        count = max(1, sum(width <= room for width in widths))
        part = rich_table.Table(box=None, header_style="bold")
        for heading, *cells in settings:
            # In a narrow terminal long texts go over several lines, and numbers stay whole.
            min_width = min(MAX_UNWRAPPED_CHARS, _measure_width(cells))
            part.add_column(
                escape_rich(heading), justify="right", overflow="fold", min_width=min_width
            )
        # Rich would strip the spaces that stand for marks before it aligns a cell.
        padded = list[list[str]]()
        for texts in results[:count]:
            width = _measure_width(texts)
            padded.append([" " * (width - cell_len(text)) + text for text in texts])
        for heading, *_ in padded:
            part.add_column(escape_rich(heading), no_wrap=True)
        for cells in [*zip(*settings, *padded, strict=True)][1:]:
            part.add_row(*map(escape_rich, cells))
        console.print(part)
        settings, results = settings if repeats_all_settings else settings[:1], results[count:]
    show_lines(note.replace("Bold:", "*:") for note in table.notes)


def _list_texts(column: Column) -> list[str]:
    """Return a column's heading and cells, whose marks are padded to keep the digits aligned."""
    marks = ["*" * cell.is_bold + cell.marks for cell in column.cells]
    width = _measure_width(marks)
    cells = (x.text + mark.ljust(width) for x, mark in zip(column.cells, marks, strict=True))
    return [*map(escape_control_characters, [column.heading, *cells])]


def _measure_width(texts: Sequence[str]) -> int:
    return max(map(cell_len, texts))


def _measure_settings(columns: Iterable[list[str]]) -> int:
    return sum(min(MAX_UNWRAPPED_CHARS, _measure_width(texts[1:])) + 2 for texts in columns)


def _create_console() -> Console:
    # Piped into a file a table must not be cut to eighty columns.
    return Console() if Console().is_terminal else Console(width=200)


def print_metrics_table(
    rows: Sequence[Row], setting_keys: list[str], names: DisplayNames = DEFAULT_NAMES
) -> None:
    """Print a table of runs or rounds: the columns in `setting_keys`, then all defined metrics.

    The settings of runs share one column if they are too wide.
    """
    scores = dict.fromkeys(key for row in rows for key in row if isinstance(row[key], float))
    further = [key for key in scores if key.startswith("test_") or is_main_error(key)]
    further = [key for key in further if key not in COLUMNS]
    usual = [*COLUMNS]
    place = usual.index("test_r2") + 1
    keys = [*usual[:place], *further, *usual[place:]]
    keys = [key for key in keys if any(row.get(key) is not None for row in rows)]
    results = list[Column]()
    for key in (key for key in keys if FALLBACK_COLUMNS.get(key) not in keys):
        heading, format_value = COLUMNS.get(key, (key.replace("_", " ", 1), "{:.4g}".format))
        if (factor := names.get_display_factor(key)) != 1:
            format_value = "{:.2f}".format
        texts = ("" if row.get(key) is None else format_value(factor * row[key]) for row in rows)
        heading = names.format_heading(key, names.apply_time_kind(heading))
        results.append(Column.from_texts(heading, texts))
    # The setting privacy.epsilon is no metric.
    taken = {column.heading for column in results}
    settings = [
        Column.from_texts(key if name in taken else name, (str(row[key]) for row in rows))
        for key, name in shorten_keys(setting_keys).items()
    ]
    width = _measure_settings(map(_list_texts, settings))
    width += sum(_measure_width(_list_texts(column)) + 2 for column in results)
    if "run" in setting_keys and width > _create_console().width:
        others = [{k: str(row[k]) for k in setting_keys if k not in RUN_COLUMNS} for row in rows]
        settings = [settings[0], Column.from_texts("settings", build_labels_from_settings(others))]
    show_table(Table(settings, results), repeats_all_settings=False)


def show_rounds(history: list[Row], count: int = 10, names: DisplayNames = DEFAULT_NAMES) -> None:
    """Print about `count` evaluated rounds, or else any rounds, evenly spaced up to the last."""
    evaluated = [row for row in history if row["train_loss"] is not None] or history
    stride = max(1, len(evaluated) // count)
    rows = [row | {"steps": row["local_steps"]} for row in evaluated[::-1][::stride][::-1]]
    names = replace(names, standardized=find_standardized_columns(rows))
    print_metrics_table(rows, ["round", "steps"], names)


def show_published_comparisons(
    comparisons: Sequence[PublishedComparison], names: DisplayNames = DEFAULT_NAMES
) -> None:
    """Print the runs' results next to those of the papers that they reproduce, if any."""
    if comparisons:
        print()
        show_table(build_published_table(comparisons, names))


def show_run_against_published(folder: Path) -> None:
    """Print the result of the run in `folder` next to that of the paper which it reproduces."""
    comparisons = compare_with_published([Group("", {}, (read_run(folder, ""),))])
    show_published_comparisons(comparisons)
    if not comparisons:
        print("the recipe has no published result for this method and these settings")


def show_measured_network_traffic(summary: dict[str, Any]) -> None:
    """Print the measured network traffic next to the simulated byte counts, if it was measured."""
    if "exchanged_bytes" not in summary:
        return
    first_round = summary.get("exchanged_from_round")
    since = f" from round {first_round} on" if first_round else ""
    print(
        f"exchanged {decimal(summary['exchanged_bytes'])}{since}, including evaluations;"
        f" the ledger counts {decimal(summary['uplink_bytes'])} up and"
        f" {decimal(summary['downlink_bytes'])} down{' in all rounds' if since else ''}"
    )


def format_time_spent(summary: dict[str, Any]) -> str:
    """Format a run's wall time with its training, evaluation and other work; "" if unknown."""
    parts = {name: summary.get(f"{name}_seconds") for name in ("training", "evaluation", "other")}
    if None in parts.values():
        return ""
    each = ", ".join(f"{name} {seconds:.1f}" for name, seconds in parts.items())
    return f"  {summary['wall_seconds']:.1f} s ({each})"
