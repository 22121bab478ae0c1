"""The description of a table, and its writers for Markdown, LaTeX and HTML.

Source: Fear. Publication quality tables in LaTeX. https://ctan.org/pkg/booktabs
"""

import re
from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, groupby
from pathlib import Path
from textwrap import TextWrapper

from fedlocal.report.selection.groups import Caveat
from fedlocal.utils.text import (
    escape_control_characters,
    escape_html,
    escape_latex,
    escape_markdown,
    is_number,
)

DAGGER = "†"
DAGGER_NOTE = (
    "†: not significantly worse than the best (the 95% confidence interval of the difference"
    " includes 0)."
)
# The note on a grown loss names its runs, and comes from the report.
_MARK_NOTES = {DAGGER: DAGGER_NOTE} | {
    one.mark: f"{one.mark}: {one.meaning}." for one in Caveat if one is not Caveat.GROWN_LOSS
}
# Characters that fill 6.5 inches at 10 points.
PAGE_WIDTH = 86
# Headings of up to this many characters are never wrapped.
MIN_HEADING_WIDTH = 14
# Tables with more ungrouped columns than this get narrower column spacing.
MAX_SPACED_COLUMNS = 8
_LATEX_MARKS = {
    "†": r"\dagger", "‡": r"\ddagger", "§": r"\S", "¶": r"\P", "◊": r"\diamond", "‖": r"\|",
    "⊗": r"\otimes", "○": r"\circ", "?": "?", "△": r"\triangle", "∅": r"\emptyset", "≈": r"\approx",
    "≡": r"\equiv",
    "⊕": r"\oplus",
}  # fmt: skip


@dataclass(frozen=True)
class Cell:
    """A text with its marks, such as a dagger. On a page, `colors` are its CSS declarations."""

    text: str
    marks: str = ""
    is_bold: bool = False
    colors: str = ""

    def __str__(self) -> str:
        return f"{self.text} {self.marks}" if self.marks else self.text


@dataclass(frozen=True)
class Column:
    """A heading and its cells.

    `path` replaces the heading in LaTeX with grouped ones, such as ("K = 4", "H = 5").
    """

    heading: str
    cells: Sequence[Cell]
    path: tuple[str, ...] = ()

    @classmethod
    def from_texts(cls, heading: str, texts: Iterable[str]) -> Column:
        """Create a column without marks or bold cells."""
        return cls(heading, [*map(Cell, texts)])

    @property
    def is_numeric(self) -> bool:
        """True if each cell starts with a number, or is "", "-" or "diverged"."""
        first = (cell.text.lstrip("[< ").split(" ")[0].rstrip(",") for cell in self.cells)
        return all(is_number(text) for text in first if text not in ("", "-", "diverged"))

    @property
    def is_constant(self) -> bool:
        """True if all cells have the same text."""
        return len({cell.text for cell in self.cells}) == 1


@dataclass(frozen=True)
class Table:
    """A table for any format.

    Attributes:
        settings: The columns that say what a row is, which each part of a wide table repeats.
        results: The other columns.
        notes: Sentences below the table.
        breaks: Indices of the rows that start a new condition.
    """

    settings: Sequence[Column]
    results: Sequence[Column]
    notes: Sequence[str] = ()
    breaks: Sequence[int] = ()

    @property
    def columns(self) -> list[Column]:
        """All columns, from left to right."""
        return [*self.settings, *self.results]

    @property
    def rows(self) -> list[tuple[Cell, ...]]:
        """The cells of each row."""
        return [*zip(*(column.cells for column in self.columns), strict=True)]

    @property
    def has_bold_cells(self) -> bool:
        """True if any cell is bold."""
        return any(cell.is_bold for column in self.results for cell in column.cells)

    def collect_marks(self) -> set[str]:
        """Return the marks that any cell has."""
        return {mark for column in self.columns for cell in column.cells for mark in cell.marks}

    def explain_marks(self) -> list[str]:
        """Return the notes on the marks that the table has."""
        found = self.collect_marks()
        return [note for mark, note in _MARK_NOTES.items() if mark in found]

    def add_notes(self, notes: Iterable[str]) -> Table:
        """Return the table with further notes, but that on grown losses only if it has the mark."""
        mark = Caveat.GROWN_LOSS.mark
        has_mark = mark in self.collect_marks()
        added = [note for note in notes if has_mark or not note.startswith(f"{mark}:")]
        return replace(self, notes=[*self.notes, *added])

    def drop_constant_columns(self) -> Table:
        """Return a table of several rows without its constant columns, which a note then names."""
        constant = ", ".join(column.heading for column in self.columns if column.is_constant)
        settings = [column for column in self.settings if not column.is_constant]
        results = [column for column in self.results if not column.is_constant]
        if not constant or not (settings or results):
            return self
        notes = [f"The same in all rows, and left out: {constant}", *self.notes]
        return Table(settings, results, notes, self.breaks)


def list_breaks(blocks: Sequence[Sequence[int]]) -> list[int]:
    """Return the rows at which the second and later blocks begin, if they follow each other."""
    return [*accumulate(map(len, blocks[:-1]))]


def format_marks(caveats: Container[Caveat]) -> str:
    """Return the marks of some caveats, always in the same order."""
    return "".join(one.mark for one in Caveat if one in caveats)


def build_cell(text: str, caveats: Iterable[Caveat], is_bold: bool = False) -> Cell:
    """Return a cell with the marks of its caveats; a cell without a result has none."""
    shown = {one for one in caveats if (one, text) != (Caveat.DIVERGED, "diverged")}
    return Cell(text, "" if text in ("", "-") else format_marks(shown), is_bold)


def write_table(table: Table, file: Path) -> None:
    """Write a table in the format of the file's suffix; raise ValueError unless .md or .tex."""
    if file.suffix not in (".md", ".tex"):
        raise ValueError(f"a table is a file ending in .md or .tex, got {file.name}")
    text = to_markdown(table) if file.suffix == ".md" else to_latex(table)
    file.write_text(text, encoding="utf-8", newline="")


def to_markdown(table: Table) -> str:
    """Return a table and its notes in Markdown, with numbers right-aligned."""
    from tabulate import tabulate

    def format_cell(cell: Cell) -> str:
        text = escape_markdown(str(cell))
        return f"**{text}**" if cell.is_bold else text

    text = tabulate(
        [[*map(format_cell, row)] for row in table.rows],
        [escape_markdown(column.heading) for column in table.columns],
        tablefmt="pipe",
        disable_numparse=True,
        colalign=["right" if column.is_numeric else "left" for column in table.columns],
    )
    return f"{text}\n" + "".join(f"\n{escape_markdown(note)}\n" for note in table.notes)


def to_html(table: Table) -> str:
    """Return a table in HTML, without its notes."""
    classes = [' class="number"' * column.is_numeric for column in table.columns]

    def format_row(cells: Sequence[Cell], tag: str, starts_condition: bool = False) -> str:
        parts = ['<tr class="break">' if starts_condition else "<tr>"]
        for cell, attributes in zip(cells, classes, strict=True):
            style = "font-weight: bold" if cell.is_bold else cell.colors
            attributes += style and f' style="{style}"'
            parts.append(f"<{tag}{attributes}>{escape_html(str(cell))}</{tag}>")
        return f"{''.join(parts)}</tr>\n"

    head = format_row([Cell(column.heading) for column in table.columns], "th")
    body = "".join(format_row(row, "td", at in table.breaks) for at, row in enumerate(table.rows))
    return f"<table><thead>{head}</thead><tbody>\n{body}</tbody></table>"


def to_latex(table: Table) -> str:
    """Return a table as a tabular with booktabs rules; its notes are comments.

    Groups of columns that do not fit the width of a page continue below the others.
    """
    is_grouped = any(column.path for column in table.results)
    parts = _split_wide_table(table) if is_grouped else [table.columns]
    alignments = "".join("r" if one.is_numeric else "l" for one in max(parts, key=len))
    lines = ["% \\usepackage{booktabs} goes into the preamble."]
    lines.append(f"\\begin{{tabular}}{{{alignments}}}")
    for part in parts:
        lines.append("\\toprule" if part is parts[0] else "\\midrule[\\heavyrulewidth]")
        lines += _format_group_headers(part)
        lines += [" & ".join(map(_format_latex_heading, part)) + " \\\\", "\\midrule"]
        for at, row in enumerate(zip(*map(_format_latex_cells, part), strict=True)):
            lines.append("\\addlinespace\n" * (at in table.breaks) + " & ".join(row) + " \\\\")
    tabular = "\n".join([*lines, "\\bottomrule", "\\end{tabular}", ""])
    if is_grouped:
        is_wide = not all(_fits_page(part, gap=2) for part in parts)
    else:
        is_wide = len(table.columns) > MAX_SPACED_COLUMNS
    comments = "".join(f"% {escape_control_characters(note)}\n" for note in table.notes)
    narrow = f"{{\\setlength{{\\tabcolsep}}{{3pt}}\n{tabular}}}\n"
    return comments + (narrow if is_wide else tabular)


def _split_wide_table(table: Table) -> list[list[Column]]:
    """Return the fewest parts that fit a page, each with the settings and whole groups."""
    for depth in range(1, len(table.results[-1].path) + 1):
        groups = [[*some] for _, some in groupby(table.results, lambda x, end=depth: x.path[:end])]
        if all(_fits_page([*table.settings, *group]) for group in groups):
            parts = [[*table.settings]]
            for group in groups:
                if not _fits_page(parts[-1] + group):
                    parts.append([*table.settings])
                parts[-1] += group
            return parts
    # The settings alone fill the page, so that no division helps.
    return [table.columns]


def _fits_page(columns: Sequence[Column], gap: int = 1) -> bool:
    """Return whether columns fit a page with `gap` characters between them; 2 is usual."""
    return sum(_measure_column(column) + gap for column in columns) <= PAGE_WIDTH


def _measure_column(column: Column) -> int:
    """Return the number of characters in a printed column, whose heading wraps if it is long."""
    heading = column.path[-1] if column.path else column.heading
    return max(1, min(len(heading), MIN_HEADING_WIDTH), *(len(x.text) for x in column.cells))


def _format_group_headers(columns: Sequence[Column]) -> list[str]:
    """Return the lines above the columns' own headings: a row and its rules for each level."""
    lines = list[str]()
    for depth in range(1, len(columns[-1].path)):
        cells = list[str]()
        rules = list[str]()
        end = 0
        for path, some in groupby(columns, lambda column, end=depth: column.path[:end]):
            end += (count := len([*some]))
            if path:
                cells.append(f"\\multicolumn{{{count}}}{{c}}{{{escape_latex(path[-1])}}}")
                rules.append(f"\\cmidrule(lr){{{end - count + 1}-{end}}}")
            else:
                cells += [""] * count
        lines += [" & ".join(cells) + " \\\\", " ".join(rules)]
    return lines


def _format_latex_heading(column: Column) -> str:
    """Return a column's own heading, split at commas and wrapped if it is wider than its cells."""
    heading = column.path[-1] if column.path else column.heading
    width = _measure_column(column)
    parts = heading.split(", ") if len(heading) > width else [heading]
    wrapper = TextWrapper(width, break_long_words=False, break_on_hyphens=False)
    lines = [line for part in parts for line in wrapper.wrap(part)]
    if len(lines) <= 1:
        return escape_latex(heading)
    stack = " \\\\ ".join(map(escape_latex, lines))
    return f"\\shortstack[{'r' if column.is_numeric else 'l'}]{{{stack}}}"


def _format_latex_cells(column: Column) -> list[str]:
    is_numeric = column.is_numeric
    texts = list[str]()
    for cell in column.cells:
        text = escape_latex(cell.text)
        if is_numeric:
            text = re.sub(r"(?<![\w.])-(?=\d)", "$-$", text)
        # Marks take no width, so that the digits of a column stay aligned.
        if signs := "".join(f"$^{_LATEX_MARKS[mark]}$" for mark in cell.marks):
            text += rf"\rlap{{{signs}}}"
        texts.append(f"\\textbf{{{text}}}" if cell.is_bold else text)
    return texts
