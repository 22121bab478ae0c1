"""The description of a table, which every writer reads."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate

from fedlocal.report.selection.groups import Caveat
from fedlocal.utils.escaping import is_number

DAGGER = "†"
DAGGER_NOTE = (
    "†: not significantly worse than the best (the 95% confidence interval of the difference"
    " includes 0)."
)
# The note on a grown loss names its runs, and comes from the report.
_MARK_NOTES = {DAGGER: DAGGER_NOTE} | {
    one.mark: f"{one.mark}: {one.meaning}." for one in Caveat if one is not Caveat.GROWN_LOSS
}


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
        """Whether each cell starts with a number, or is "", "-" or "diverged"."""
        first = (cell.text.lstrip("[< ").split(" ")[0].rstrip(",") for cell in self.cells)
        return all(is_number(text) for text in first if text not in ("", "-", "diverged"))

    @property
    def is_constant(self) -> bool:
        """Whether all cells have the same text."""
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
        """Whether any cell is bold."""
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


def format_marks(caveats: Iterable[Caveat]) -> str:
    """Return the marks of some caveats, each once and in a fixed order."""
    found = {*caveats}
    return "".join(one.mark for one in Caveat if one in found)


def build_cell(text: str, caveats: Iterable[Caveat], is_bold: bool = False) -> Cell:
    """Return a cell with the marks of its caveats; a cell without a result has none."""
    shown = (one for one in caveats if (one, text) != (Caveat.DIVERGED, "diverged"))
    return Cell(text, "" if text in ("", "-") else format_marks(shown), is_bold)
