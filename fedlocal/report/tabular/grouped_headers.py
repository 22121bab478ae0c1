"""LaTeX headers that span groups of columns, and the division of a wide table into parts."""

from collections.abc import Sequence
from itertools import groupby

from fedlocal.utils.escaping import escape_latex

# The headings above one column, from the outermost group to its own, such as ("K = 4", "H = 5").
HeadingPath = tuple[str, ...]

# Characters that fill 6.5 inches at 10 points.
_PAGE_WIDTH = 86


def fits_page(columns: Sequence[int], widths: Sequence[int], gap: int = 1) -> bool:
    """Return whether columns fit a page with `gap` characters between them; 2 is usual."""
    return sum(widths[column] + gap for column in columns) <= _PAGE_WIDTH


def split_wide_table(paths: Sequence[HeadingPath], widths: Sequence[int]) -> list[list[int]]:
    """Return the columns of each part of a table, in the fewest parts that fit a page.

    Each part repeats the columns of settings, and has whole groups of result columns.

    Args:
        paths: The headings of each column; () for a column of settings.
        widths: The number of characters in each column.
    """
    settings = [column for column, path in enumerate(paths) if not path]
    groups = list[list[int]]()
    for depth in range(1, len(paths[-1]) + 1):
        groups = [span for span in _list_spans(paths, depth) if paths[span[0]]]
        if all(fits_page(settings + group, widths) for group in groups):
            break
    else:
        # The settings alone fill the page, so that no division helps.
        return [[*range(len(paths))]]
    parts = [settings + groups[0]]
    for group in groups[1:]:
        if fits_page(parts[-1] + group, widths):
            parts[-1] += group
        else:
            parts.append(settings + group)
    return parts


def format_group_headers(paths: Sequence[HeadingPath]) -> list[str]:
    r"""Return the lines above the columns' own headings: a row and its rules for each level.

    >>> print(*format_group_headers([(), ("K = 4", "H = 1"), ("K = 4", "H = 5")]), sep="\n")
     & \multicolumn{2}{c}{K = 4} \\
    \cmidrule(lr){2-3}
    """
    lines = list[str]()
    for level in range(max(map(len, paths), default=0) - 1):
        cells = ["" for path in paths if not path]
        rules = list[str]()
        for span in _list_spans(paths, level + 1):
            if path := paths[span[0]]:
                cells.append(f"\\multicolumn{{{len(span)}}}{{c}}{{{escape_latex(path[level])}}}")
                rules.append(f"\\cmidrule(lr){{{span[0] + 1}-{span[-1] + 1}}}")
        lines += [" & ".join(cells) + " \\\\", " ".join(rules)]
    return lines


def _list_spans(paths: Sequence[HeadingPath], depth: int) -> list[list[int]]:
    """Return the runs of adjacent columns that share their first `depth` headings."""
    return [[*span] for _, span in groupby(range(len(paths)), lambda at: paths[at][:depth])]
