r"""Tables of runs and groups, and their files: CSV, Markdown and LaTeX.

Source: Fear. Publication quality tables in LaTeX. https://ctan.org/pkg/booktabs
"""

from collections.abc import Container, Sequence
from math import nan
from operator import add
from pathlib import Path
from textwrap import wrap
from typing import Any

import numpy as np
import pandas as pd

from fedlocal.report.analysis.caveats import CAVEATS, Caveat, format_caveat_names, list_caveats
from fedlocal.report.analysis.loss_growth import choose_growth_mark
from fedlocal.report.analysis.series import REGION_COSTS, is_evaluation_metric
from fedlocal.report.method_names import STRATEGY, TARGET
from fedlocal.report.overrides import (
    NAME,
    format_setting_value,
    get_run_setting_text,
    list_override_keys,
)
from fedlocal.report.printing import VARIANT_KEY, DisplayNames, format_mean_column
from fedlocal.report.runs import FinishedRun, Group
from fedlocal.report.tabular.grouped_headers import (
    HeadingPath,
    fits_page,
    format_group_headers,
    split_wide_table,
)
from fedlocal.report.tabular.ranking import drop_unused_notes, explain_marks, split_mark
from fedlocal.utils.escaping import (
    escape_control_characters,
    escape_csv_cell,
    escape_latex,
    escape_markdown,
    is_number,
)

RESULT_COLUMNS = (
    "round",
    "local_steps",
    "train_loss",
    "test_loss",
    "test_accuracy",
    "uplink_bytes",
    "downlink_bytes",
    "sim_seconds",
    "wall_seconds",
)
STD_SUFFIX = "_std"
# Headings of up to this many characters are never wrapped.
MIN_HEADING_WIDTH = 14
# Printed tables with more ungrouped columns than this get narrower column spacing.
MAX_SPACED_COLUMNS = 8
# Marks take no width, so that the digits of a column stay aligned.
_LATEX_MARKS = {
    "†": r"\dagger", "‡": r"\ddagger", "§": r"\S", "¶": r"\P", "◊": r"\diamond", "‖": r"\|",
}  # fmt: skip


def tabulate_runs(runs: list[FinishedRun]) -> pd.DataFrame:
    """Return a row per run: the settings that any run overrides, then its final metrics.

    Cells are None where a quantity is undefined, and nan where the run diverged.
    """
    keys = list_override_keys(runs)
    results = list_result_columns(runs)
    rows = [
        {"run": run.label}
        | {key: get_run_setting_text(run, key) for key in keys}
        | {key: get_final_metric(run, key) for key in results}
        | {CAVEATS: format_caveat_names(list_caveats(Group(run.label, {}, (run,))))}
        for run in runs
    ]
    return pd.DataFrame(rows, dtype=object)


def tabulate_groups(groups: list[Group]) -> pd.DataFrame:
    """Return a row per group: its settings, its seeds, and each result with its deviation."""
    results = list_result_columns([run for group in groups for run in group.runs])
    rows = [
        {**group.settings, "n": group.size, "seeds": format_seeds(group)}
        | compute_column_statistics(
            {key: [get_final_metric(run, key) for run in group.runs] for key in results}
        )
        | {CAVEATS: format_caveat_names(list_caveats(group))}
        for group in groups
    ]
    return pd.DataFrame(rows, dtype=object)


def list_result_columns(runs: list[FinishedRun]) -> tuple[str, ...]:
    """Return the result columns of a table: the standard ones and the runs' further metrics.

    Per-client metrics appear as mean, standard deviation and deciles. The clients' local training
    loss is shown if no model was evaluated.
    """
    available = dict.fromkeys(key for run in runs for row in run.history[-1:] for key in row)
    available |= dict.fromkeys(key for run in runs for key in run.summary)
    further = [key for key in available if key not in RESULT_COLUMNS and is_evaluation_metric(key)]
    objective = ("train_objective",) * ("train_objective" in available)
    columns = (*RESULT_COLUMNS[:3], *objective, *RESULT_COLUMNS[3:5], *further, *RESULT_COLUMNS[5:])
    evaluated = any(get_final_metric(run, key) is not None for run in runs for key in columns[2:-4])
    columns = (*columns[:-2], *(key for key in REGION_COSTS if key in available), *columns[-2:])
    first = ("tokens",) * ("tokens" in available) + ("local_loss",) * (not evaluated)
    return (*columns[:2], *first, *columns[2:])


def get_final_metric(run: FinishedRun, key: str) -> Any:
    """Return a run's final metric; None where it is undefined, nan where the run diverged."""
    value = run.summary.get(key)
    defined = any(row.get(key) is not None for row in run.history)
    return nan if value is None and defined else value


def compute_column_statistics(columns: dict[str, list[Any]]) -> dict[str, float | None]:
    """Compute mean and sample standard deviation of each column; None where a value is missing.

    Both are rounded to six significant digits, but keep all digits before the decimal point.

    >>> compute_column_statistics({"loss": [1.0, 4.0], "acc": [0.5, None]})
    {'loss': 2.5, 'loss_std': 2.12132, 'acc': None, 'acc_std': None}
    """
    row: dict[str, float | None] = {}
    for key, values in columns.items():
        defined = bool(values) and None not in values
        # A diverged seed has no finite value, so the mean is nan.
        numbers = np.array(values if defined else [], dtype=float)
        numbers = np.where(np.isfinite(numbers), numbers, nan)
        row[key] = _round_value(np.mean(numbers)) if defined else None
        several = defined and len(numbers) > 1
        row[key + STD_SUFFIX] = _round_value(numbers.std(ddof=1)) if several else None
    return row


def _round_value(value: float | np.floating[Any]) -> float:
    """Round to six significant digits, but keep all digits before the decimal point."""
    return float(f"{value:.0f}" if abs(value) >= 1e6 else f"{value:.6g}")


def format_seeds(group: Group) -> str:
    """Return the seeds of a group's runs, separated by spaces."""
    return " ".join(dict.fromkeys(str(run.summary.get("seed", "")) for run in group.runs)).strip()


def apply_display_names(table: pd.DataFrame, names: DisplayNames) -> pd.DataFrame:
    """Return a table of results with strategies under their display names, such as "FedAvg".

    Metrics that are shown in percent are multiplied by 100.
    """
    keys = [key for key in (STRATEGY, TARGET, VARIANT_KEY, NAME) if key in table]
    settings = [{key: str(row[key]) for key in keys} for row in table.to_dict("records")]
    rows = names.merge_method_keys(settings)
    columns: dict[str, list[Any]] = {
        key: [names.format_value(key, row[key]) for row in rows] for key in rows[0]
    }
    for key in (str(key) for key in table if names.get_display_factor(str(key)) != 1):
        # A setting may have the name of a metric; its values are texts.
        columns[key] = [
            value * names.get_display_factor(key) if isinstance(value, int | float) else value
            for value in table[key]
        ]
    shown = table.drop(columns=[key for key in keys if key not in rows[0]])
    return shown.assign(**{key: pd.Series(cells, dtype=object) for key, cells in columns.items()})


def add_units_to_headings(texts: pd.DataFrame, names: DisplayNames) -> pd.DataFrame:
    """Return the table with " (%)" or " (standardized)" after the headings of such metrics."""
    return texts.rename(columns=lambda key: names.add_unit(key, key))


def mark_grown_losses(texts: pd.DataFrame, runs: Sequence[FinishedRun]) -> pd.DataFrame:
    """Return a table of runs with a mark on each loss that has grown."""
    marks = [choose_growth_mark([run]) for run in runs]
    losses = [key for key in ("train_loss", "local_loss") if key in texts]
    return texts.assign(**{key: [*map(add, texts[key], marks, strict=True)] for key in losses})


def format_table(table: pd.DataFrame) -> pd.DataFrame:
    """Convert a table of results to text, and drop its empty columns.

    Each pair of columns `X` and `X_std` is merged into one column of "mean ± deviation".
    """
    deviations = [key for key in table if key.removesuffix(STD_SUFFIX) in table.columns.drop(key)]
    text = format_cells(table.drop(columns=deviations))
    for key in deviations:
        means = table[key.removesuffix(STD_SUFFIX)]
        pairs = zip(means, table[key], strict=True)
        texts = format_mean_column(
            [(nan if x is None else x, nan if one is None else one) for x, one in pairs]
        )
        text[means.name] = [
            x if t == "-" else t for x, t in zip(text[means.name], texts, strict=True)
        ]
    return text.loc[:, (text != "").any()]


def format_cells(table: pd.DataFrame) -> pd.DataFrame:
    """Convert each cell to text, without the column of caveats, which other cells show."""
    texts = table.drop(columns=CAVEATS, errors="ignore").map(format_cell)
    for row, names in table[CAVEATS].items() if CAVEATS in table else ():
        if format_caveat_names([Caveat.DIVERGED]) in names.split():
            texts.loc[row] = texts.loc[row].replace("nan", "diverged")
    return texts


def format_cell(value: Any) -> str:
    """Format a cell with four significant digits, keeping all digits before the decimal point."""
    if not isinstance(value, float):
        return "" if value is None else str(value)
    # A mean of bytes may have a fraction.
    return f"{value:.0f}" if 1e4 <= abs(value) < 1e15 else f"{value:.4g}"


def is_numeric_text_column(texts: pd.Series) -> bool:
    """Return whether each cell of a column starts with a number, or is "", "-" or "diverged"."""
    first = (text.lstrip("[< ").split(" ")[0].rstrip(",") for text in texts)
    return all(is_number(text) for text in first if text not in ("", "-", "diverged"))


def write_csv(table: pd.DataFrame, path: Path) -> None:
    """Write a table as CSV with full precision, escaping texts that look like formulas."""
    exact = table.map(
        lambda value: format_setting_value(value) if isinstance(value, int | float) else value
    )
    exact = exact.map(lambda value: escape_csv_cell(value) if isinstance(value, str) else value)
    exact.rename(columns=escape_csv_cell).to_csv(path, index=False, lineterminator="\n")


def write_table(
    table: pd.DataFrame,
    formatted: pd.DataFrame,
    stem: Path,
    notes: Sequence[str] = (),
    bold: pd.DataFrame | None = None,
) -> None:
    """Write `table` with full precision as .csv, and `formatted` as .md and .tex.

    With several rows, the .tex file omits constant columns and lists them in a comment. `bold` says
    which cells of `formatted` are bold.
    """
    write_csv(table, stem.with_suffix(".csv"))
    notes = [*explain_marks(formatted), *drop_unused_notes(notes, formatted)]
    stem.with_suffix(".md").write_text(
        to_markdown(formatted, bold, notes), encoding="utf-8", newline=""
    )
    values = formatted.map(lambda text: split_mark(text)[0])
    constant = [
        str(key) for key, texts in values.items() if len(values) > 1 and texts.nunique() == 1
    ]
    left_out = [f"The same in all rows, and left out: {', '.join(constant)}"] * bool(constant)
    bold = None if bold is None else bold.drop(columns=constant)
    text = to_latex_comments([*left_out, *notes]) + to_latex(formatted.drop(columns=constant), bold)
    stem.with_suffix(".tex").write_text(text, encoding="utf-8", newline="")


def to_latex_comments(notes: Sequence[str]) -> str:
    """Return the notes of a table as LaTeX comments."""
    return "".join(f"% {escape_control_characters(note)}\n" for note in notes)


def to_markdown(
    table: pd.DataFrame, bold: pd.DataFrame | None = None, notes: Sequence[str] = ()
) -> str:
    """Return a table of texts in Markdown, with numbers right-aligned.

    Args:
        table: The texts.
        bold: Whether each of them is bold; None for no bold text.
        notes: Sentences below the table.
    """
    plain = table.map(escape_markdown)
    if bold is not None:
        plain = plain.where(~bold, "**" + plain + "**")
    alignments = [
        "right" if is_numeric_text_column(texts) else "left" for _, texts in table.items()
    ]
    plain = plain.rename(columns=escape_markdown)
    footnotes = "".join(f"\n{escape_markdown(note)}\n" for note in notes)
    return (
        plain.to_markdown(index=False, disable_numparse=True, colalign=alignments)
        + "\n"
        + footnotes
    )


def to_latex(
    table: pd.DataFrame,
    bold: pd.DataFrame | None = None,
    breaks: Container[int] = (),
    for_print: bool = False,
    heading_paths: Sequence[HeadingPath] = (),
) -> str:
    """Return a table of texts as a tabular with booktabs rules, with numbers right-aligned.

    Args:
        table: The texts.
        bold: Whether each cell is bold; None for no bold text.
        breaks: Indices of the rows with extra space above them.
        for_print: Whether to wrap wide headings, tighten wide tables, and typeset minus signs.
        heading_paths: Grouped headings that replace those of the last columns. The groups that do
            not fit the width of a page continue below the others.
    """
    alignments = "".join(
        "r" if is_numeric_text_column(texts) else "l" for _, texts in table.items()
    )
    cells = table.map(_format_latex_cell)
    for name, alignment in zip(table, alignments, strict=True):
        if for_print and alignment == "r":
            cells[name] = cells[name].str.replace(r"(?<![\w.])-(?=\d)", "$-$", regex=True)
    if bold is not None:
        cells = cells.where(~bold, "\\textbf{" + cells + "}")
    paths = [()] * (len(table.columns) - len(heading_paths)) + [*heading_paths]
    headings = [path[-1] if path else str(name) for name, path in zip(table, paths, strict=True)]
    widths = [*map(_measure_column, headings, (texts for _, texts in table.items()), strict=True)]
    wrapped = map(_wrap_heading, headings, widths, alignments, strict=True)
    heads = [*(wrapped if for_print else map(escape_latex, headings))]
    parts = split_wide_table(paths, widths) if heading_paths else [[*range(len(paths))]]
    lines = list[str]()
    for part in parts:
        head, *rows = (
            " & ".join(row[column] for column in part) + " \\\\"
            for row in [heads, *cells.to_numpy()]
        )
        lines.append("\\midrule[\\heavyrulewidth]" if lines else "\\toprule")
        lines += [*format_group_headers([paths[column] for column in part]), head, "\\midrule"]
        lines += ["\\addlinespace\n" * (at in breaks) + row for at, row in enumerate(rows)]
    columns = "".join(alignments[column] for column in max(parts, key=len))
    tabular = "\n".join([
        "% \\usepackage{booktabs} goes into the preamble.", f"\\begin{{tabular}}{{{columns}}}",
        *lines, "\\bottomrule", "\\end{tabular}", "",
    ])  # fmt: skip
    if heading_paths:
        is_wide = not all(fits_page(part, widths, gap=2) for part in parts)
    else:
        is_wide = for_print and len(paths) > MAX_SPACED_COLUMNS
    return f"{{\\setlength{{\\tabcolsep}}{{3pt}}\n{tabular}}}\n" if is_wide else tabular


def _format_latex_cell(text: str) -> str:
    value, marks = split_mark(text)
    signs = "".join(f"$^{_LATEX_MARKS[mark]}$" for mark in marks)
    return escape_latex(value) + (signs and rf"\rlap{{{signs}}}")


def _measure_column(heading: str, texts: pd.Series) -> int:
    """Return the number of characters in a printed column, whose heading wraps if it is long."""
    cells = (len(split_mark(text)[0]) for text in texts)
    return max(1, min(len(heading), MIN_HEADING_WIDTH), *cells)


def _wrap_heading(heading: str, width: int, alignment: str) -> str:
    """Return a LaTeX heading, split at commas and wrapped if it exceeds `width` characters."""
    parts = heading.strip().split(", ") if len(heading) > width else [heading]
    options = {"break_long_words": False, "break_on_hyphens": False}
    lines = [escape_latex(line) for part in parts for line in wrap(part, width, **options)]  # type: ignore[arg-type]
    if len(lines) <= 1:
        return escape_latex(heading)
    return f"\\shortstack[{alignment}]{{" + " \\\\ ".join(lines) + "}"
