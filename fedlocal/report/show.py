"""Tables of runs and rounds on the terminal."""

import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import accumulate, chain
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rich.cells import cell_len
from rich.console import Console
from rich.filesize import decimal
from rich.table import Table

from fedlocal.config.per_strategy import PER_STRATEGY
from fedlocal.report.analysis.caveats import CAVEATS
from fedlocal.report.analysis.file_units import find_standardized_columns, is_main_error
from fedlocal.report.analysis.loss_growth import choose_growth_mark
from fedlocal.report.analysis.series import is_evaluation_metric
from fedlocal.report.overrides import (
    build_labels_from_settings,
    describe_prevailing_settings,
    get_run_setting_text,
    list_varied_keys,
    shorten_keys,
)
from fedlocal.report.printing import DEFAULT_NAMES, DisplayNames
from fedlocal.report.tabular.ranking import drop_unused_notes, split_mark
from fedlocal.utils.escaping import escape_control_characters, escape_rich
from fedlocal.utils.plurals import format_count

if TYPE_CHECKING:
    from fedlocal.report.report import Report
    from fedlocal.report.tabular.paper_table import PaperTable
    from fedlocal.report.tabular.published import PublishedComparison

# Key in the row: heading, format.
COLUMNS = {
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
# With more conditions, a ranking is printed as one line for each.
MAX_RANKED_CONDITIONS = 4


def show_report(report: Report, folder: Path) -> None:
    """Print a report: the shared settings, a table of results, and notes.

    Runs that differ only in seed and fold are averaged into one row. `folder` is printed as the
    location of the report's files. With a stated target, a ranking replaces the final values,
    unless the runs continue past their goal.
    """
    from fedlocal.report.tabular.tables import apply_display_names

    names = report.figure_options.names
    table = apply_display_names(report.run_table.drop(columns=CAVEATS), names).to_dict("records")
    settings = [key for key in table[0] if key not in COLUMNS and not is_evaluation_metric(key)]
    texts = [{key: str(row[key]) for key in settings} for row in table]
    shared_keys = [
        key for key in settings if len({row[key] for row in texts}) == 1 and texts[0][key]
    ]
    shared = _describe_shared_settings({key: table[0][key] for key in shared_keys}, len(table))
    shows_means = len(report.groups) < len(table) and any(group.size > 1 for group in report.groups)
    continues = any(get_run_setting_text(run, "goal.stop") == "false" for run in report.runs)
    shows_final_values = continues or not report.has_stated_target
    shows_runs = shows_final_values and not shows_means and report.tuning is None
    majority_note = (
        describe_prevailing_settings(_drop_non_setting_columns(texts)) if shows_runs else ""
    )
    if head := "; ".join(filter(None, (shared, majority_note))):
        print(escape_control_characters(head))
    if shows_runs:
        for row, run in zip(table, report.runs, strict=True):
            row["run"] += choose_growth_mark([run])
        print_metrics_table(table, list_varied_keys(texts), names)
    elif shows_final_values:
        from fedlocal.report.tabular.for_paper import build_paper_tables

        show_table(build_paper_tables(report).results)
    show_published_comparisons(report.published_comparisons, names)
    if report.has_stated_target:
        _show_ranking(report, folder, [] if shows_final_values else report.ranking_notes)
    if report.tuning is not None:
        from fedlocal.report.tabular.chosen_values import build_chosen_table

        print("Chosen values:")
        show_table(build_chosen_table(report.tuning, names))
    print(escape_control_characters(f"{len(table)} run{'s' * (len(table) > 1)} -> {folder}"))
    if shows_runs:
        for remark in report.run_table_notes:
            print(escape_control_characters(remark))


def _show_ranking(report: Report, folder: Path, notes: list[str]) -> None:
    """Print the configurations by their time to the target, with the notes and the conclusions."""
    from fedlocal.report.answer.table import build_answer

    answer = build_answer(report)
    if len(answer.outcomes) > MAX_RANKED_CONDITIONS:
        title = f"{answer.title}, is in {folder / 'target.md'}. The winners:"
        lines = [*drop_unused_notes(notes, answer.table.texts.head(0)), title, *answer.conclusions]
    else:
        print(escape_control_characters(f"{answer.title}:"))
        show_table(answer.table.add_notes(notes))
        lines = [*chain.from_iterable(answer.outcomes), answer.clock]
    for line in lines:
        print(escape_control_characters(line))


def show_winner_command(report: Report) -> None:
    """Print the command of the fastest configuration, if the report has a single one."""
    from fedlocal.report.answer.winner_command import format_winner_command

    if report.has_stated_target and (command := format_winner_command(report)):
        print(f"To run the fastest:\n{escape_control_characters(command)}")


def _describe_shared_settings(shared: dict[str, Any], run_count: int) -> str:
    """Format the values that all runs share as a line such as "all runs: K=8; ran 20 rounds".

    The prefix is left out for a single run. The result is "" if there is nothing to show.

    >>> _describe_shared_settings({"metrics": "{mae:{_target_:fedlocal.MeanAbsoluteError}}"}, 1)
    'metrics=[mae]'
    """
    if "metrics" in shared:
        shared = shared | {"metrics": _abbreviate_metrics(str(shared["metrics"]))}
    settings = [
        f"{key}={value}" for key, value in shared.items() if key not in (*RUN_COLUMNS, PER_STRATEGY)
    ]
    nouns = {"round": "round", "local_steps": "local step"}
    length = [
        format_count(shared[key], noun)
        for key, noun in nouns.items()
        if shared.get(key) is not None
    ]
    ran = f"ran {' and '.join(length)}" if length else ""
    text = "; ".join(filter(None, [" ".join(settings), ran]))
    return f"all runs: {text}" if text and run_count > 1 else text


def _abbreviate_metrics(setting: str) -> str:
    """Return the setting `metrics` as a list of names, if all are built in and have no options."""
    names = re.sub(r":\{_target_:fedlocal\.[\w.]+\}", "", setting)
    return re.sub(r"^\{([\w,]+)\}$", r"[\1]", names) if ":" not in names else setting


def show_published_comparisons(
    comparisons: Sequence[PublishedComparison], names: DisplayNames = DEFAULT_NAMES
) -> None:
    """Print the runs' results next to those of the papers that they reproduce, if any."""
    from fedlocal.report.tabular.published import build_published_table

    if comparisons:
        print()
        show_table(build_published_table(comparisons, names))


def show_run_against_published(folder: Path) -> None:
    """Print the result of the run in `folder` next to that of the paper which it reproduces."""
    from fedlocal.report.runs import Group, read_run
    from fedlocal.report.tabular.published import compare_with_published

    comparisons = compare_with_published([Group("", {}, (read_run(folder, ""),))])
    show_published_comparisons(comparisons)
    if not comparisons:
        print("the recipe has no published result for this method and these settings")


def show_table(table: PaperTable) -> None:
    """Print a table for a paper with its notes; an asterisk replaces bold type."""
    texts = table.texts.map(escape_control_characters)
    columns = {
        escape_control_characters(str(name)): _align_marks([*texts[name]], [*table.is_bold[name]])
        for name in texts
    }
    count = len(texts.columns) - table.result_column_count
    _print_columns(dict([*columns.items()][:count]), dict([*columns.items()][count:]), count)
    for note in table.notes:
        print(escape_control_characters(note.replace("Bold:", "*:")))


def _align_marks(texts: list[str], is_bold: list[bool]) -> list[str]:
    """Return a column's cells with an asterisk for bold, padded to keep the digits aligned."""
    cells = [*map(split_mark, texts)]
    marks = ["*" * bold + sign for (_, sign), bold in zip(cells, is_bold, strict=True)]
    width = _measure_width(marks)
    return [value + mark.ljust(width) for (value, _), mark in zip(cells, marks, strict=True)]


def show_rounds(
    history: list[dict[str, Any]], count: int = 10, names: DisplayNames = DEFAULT_NAMES
) -> None:
    """Print about `count` evaluated rounds of a run, evenly spaced, the last among them.

    Without any evaluated round it prints about `count` of all rounds.
    """
    evaluated = [row for row in history if row["train_loss"] is not None] or history
    stride = max(1, len(evaluated) // count)
    rows = [row | {"steps": row["local_steps"]} for row in evaluated[::-1][::stride][::-1]]
    names = replace(names, standardized=find_standardized_columns(rows))
    print_metrics_table(rows, ["round", "steps"], names)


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
    """Format a run's wall time, split into training, evaluation and other work.

    The result is "" if the run's summary does not have these times.
    """
    parts = {name: summary.get(f"{name}_seconds") for name in ("training", "evaluation", "other")}
    if None in parts.values():
        return ""
    each = ", ".join(f"{name} {seconds:.1f}" for name, seconds in parts.items())
    return f"  {summary['wall_seconds']:.1f} s ({each})"


def print_metrics_table(
    rows: list[dict[str, Any]], setting_keys: list[str], names: DisplayNames = DEFAULT_NAMES
) -> None:
    """Print a table of runs or rounds: the columns in `setting_keys`, then all defined metrics."""
    shown = [key for key in _list_metrics(rows) if any(row.get(key) is not None for row in rows)]
    shown = [key for key in shown if FALLBACK_COLUMNS.get(key) not in shown]
    metrics = {
        names.add_unit(key, names.apply_time_kind(_get_column_format(key)[0])): [
            _format_cell(key, row.get(key), names) for row in rows
        ]
        for key in shown
    }
    # The setting privacy.epsilon is no metric.
    headings = {
        key: key if name in metrics else name for key, name in shorten_keys(setting_keys).items()
    }
    texts = {
        name: [escape_control_characters(str(row[key])) for row in rows]
        for key, name in headings.items()
    }
    min_width = sum(min(MAX_UNWRAPPED_CHARS, _measure_width(cells)) + 2 for cells in texts.values())
    min_width += sum(_measure_width([name, *cells]) + 2 for name, cells in metrics.items())
    others = _drop_non_setting_columns(
        [{key: str(row[key]) for key in setting_keys} for row in rows]
    )
    if "run" in texts and (
        min_width > _create_console().width or describe_prevailing_settings(others)
    ):
        texts = {"run": texts["run"], "settings": build_labels_from_settings(others)}
    _print_columns(texts, metrics)


def _list_metrics(rows: list[dict[str, Any]]) -> list[str]:
    """Return the metric columns to print: those of `COLUMNS`, and any further test metrics."""
    usual = [*COLUMNS]
    further = dict.fromkeys(
        key
        for row in rows
        for key, value in row.items()
        if (key.startswith("test_") or is_main_error(key))
        and key not in COLUMNS
        and isinstance(value, float)
    )
    place = usual.index("test_r2") + 1
    return [*usual[:place], *further, *usual[place:]]


def _get_column_format(key: str) -> tuple[str, Callable[[Any], str]]:
    """Return (heading, function that formats a value) for a metric column."""
    return COLUMNS.get(key, (escape_control_characters(key.replace("_", " ", 1)), "{:.4g}".format))


def _create_console() -> Console:
    """Create a rich console: as wide as the terminal, or 200 columns if the output is piped."""
    # Piped into a file a table must not be cut to eighty columns.
    return Console() if Console().is_terminal else Console(width=200)


def _print_columns(
    settings: dict[str, list[str]], metrics: dict[str, list[str]], repeated_column_count: int = 1
) -> None:
    """Print columns of settings and of metrics, each {heading: cells}, in tables that fit.

    Metrics that exceed the terminal's width continue in further tables, which repeat the first
    `repeated_column_count` columns of settings.
    """
    console = _create_console()
    while metrics:
        settings_width = sum(
            min(MAX_UNWRAPPED_CHARS, _measure_width(cells)) + 2 for cells in settings.values()
        )
        part = _select_fitting_columns(metrics, console.width - settings_width)
        table = Table(box=None, header_style="bold")
        for name, cells in settings.items():
            # In a narrow terminal long texts go over several lines, and numbers stay whole.
            min_width = min(MAX_UNWRAPPED_CHARS, _measure_width(cells))
            table.add_column(
                escape_rich(name), justify="right", overflow="fold", min_width=min_width
            )
        for name, cells in part.items():
            # Rich would strip the spaces that stand for marks before it aligns a cell.
            width = _measure_width([name, *cells])
            heading, *part[name] = (" " * (width - cell_len(x)) + x for x in (name, *cells))
            table.add_column(escape_rich(heading), no_wrap=True)
        for cells in zip(*settings.values(), *part.values(), strict=True):
            table.add_row(*map(escape_rich, cells))
        console.print(table)
        metrics = {name: cells for name, cells in metrics.items() if name not in part}
        settings = dict([*settings.items()][:repeated_column_count])


def _drop_non_setting_columns(rows: list[dict[str, str]]) -> list[dict[str, str]]:
    """Return table rows without the columns that are not settings: run, round and local_steps."""
    return [{key: row[key] for key in row if key not in RUN_COLUMNS} for row in rows]


def _select_fitting_columns(metrics: dict[str, list[str]], max_width: int) -> dict[str, list[str]]:
    """Return the first columns that fit into the given width, at least one."""
    widths = accumulate(_measure_width([name, *cells]) + 2 for name, cells in metrics.items())
    count = sum(width <= max_width for width in widths)
    return dict([*metrics.items()][: max(1, count)])


def _measure_width(texts: list[str]) -> int:
    """Return the width of the widest text, in terminal cells."""
    return max(map(cell_len, texts))


def _format_cell(key: str, value: Any, names: DisplayNames) -> str:
    """Format a metric's value for the terminal; "" for None."""
    if value is None:
        return ""
    return (
        _get_column_format(key)[1](value) if names.get_display_factor(key) == 1 else f"{value:.2f}"
    )
