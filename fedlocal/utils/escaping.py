r"""Escape users' text for the terminal, table or page in which it is shown.

| place | function | what it changes |
|---|---|---|
| a line on the terminal, a message, a log | `visible` | control characters become `\x1b`, `\n` |
| a table or a progress bar of rich | `terminal` | the same; brackets and colons are no markup |
| a cell of a Markdown table | `markdown` | the same; backslashes or entities for markup |
| LaTeX | `latex` | the same; commands for characters with a meaning |
| a figure of matplotlib | `figure` | the same for what the font lacks, too; no formulas |
| a page, a figure of plotly | `html` | the same; entities for markup |
| a cell of a CSV file | `csv_cell` | a quote before what a spreadsheet would run as a formula |

Text is made safe once, where it is written; everywhere else it stays as it was typed.
"""

import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from markupsafe import Markup
    from rich.text import Text

# Control characters, separators of lines, changes of the writing direction, and halves of
# characters, which stand for bytes of file names that are not UTF-8.
HIDDEN = re.compile("[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
# An underscore within a word is text, and so is a bracket without a target behind it.
MARKDOWN = re.compile(r"[\\`*|]|(?<=])\(|(?<![^\W_])_|_(?![^\W_])")
# Python-Markdown, which MkDocs uses, takes no backslash before these.
ENTITIES = str.maketrans({"<": "&lt;", "&": "&amp;", "~": "&#126;", "$": "&#36;"})
LATEX = str.maketrans(
    {sign: f"\\{sign}" for sign in "&%$#_{}"}
    # After the end of a row, these would be its arguments.
    | {sign: f"{{{sign}}}" for sign in "[]*"}
    | {
        "\\": r"\textbackslash{}",
        "~": r"\textasciitilde{}",
        "^": r"\textasciicircum{}",
        "<": "$<$",
        ">": "$>$",
        "|": "$|$",
        "±": r"$\pm$",
    }
)
FORMULA = ("=", "+", "-", "@", "\t", "\r")


def escape_surrogates(text: str) -> str:
    r"""Return the text with lone surrogates escaped, since UTF-8 cannot encode them.

    >>> print(escape_surrogates("caf\udce9"))
    caf\udce9
    """
    return text.encode(errors="backslashreplace").decode()


def visible(text: str) -> str:
    r"""Escape control characters as Python does, so that the text stays on one line.

    >>> print(visible("red\x1b[31m"))
    red\x1b[31m
    """
    return HIDDEN.sub(lambda found: found[0].encode("unicode_escape").decode(), text)


def terminal(text: str) -> "Text":
    """Convert text to a rich `Text`, since rich parses markup in plain strings."""
    from rich.text import Text

    return Text(visible(text))


def markdown(text: str) -> str:
    r"""Escape text for a cell of a Markdown table.

    >>> print(markdown("[4,3] *a* b_c [x](y)"))
    [4,3] \*a\* b_c [x]\(y)
    """
    return MARKDOWN.sub(r"\\\g<0>", visible(text)).translate(ENTITIES)


def latex(text: str) -> str:
    r"""Escape text for LaTeX.

    >>> print(latex("5% of --x"))
    5\% of -{}-x
    """
    # Two hyphens would become a dash.
    return re.sub("-(?=-)", "-{}", visible(text).translate(LATEX))


def figure(text: str) -> str:
    r"""Escape text for matplotlib: dollar signs, which delimit math, and missing glyphs.

    >>> print(figure("$HOME and $PATH"))
    \$HOME and \$PATH
    """
    from matplotlib.font_manager import FontProperties, findfont, get_font

    families = FontProperties().get_family()
    fonts = [get_font(findfont(FontProperties(family=[name]))) for name in families]
    shown = (
        sign if any(font.get_char_index(ord(sign)) for font in fonts) else ascii(sign)[1:-1]
        for sign in visible(text)
    )
    return "".join(shown).replace("$", r"\$")


def html(text: str) -> "Markup":
    r"""Escape text for HTML pages and for plotly figures, which also parse tags and entities.

    >>> print(html("<b>R&D</b>"))
    &lt;b&gt;R&amp;D&lt;/b&gt;
    """
    from markupsafe import escape

    return escape(visible(text))


def csv_cell(text: str) -> str:
    """Escape a CSV cell that a spreadsheet would run as a formula; leave numbers unchanged.

    >>> csv_cell("=1+1"), csv_cell("-0.5")
    ("'=1+1", '-0.5')
    """
    text = escape_surrogates(text)
    return f"'{text}" if text.startswith(FORMULA) and not is_number(text) else text


def is_number(text: str) -> bool:
    """Return whether a text is a number."""
    try:
        float(text)
    except ValueError:
        return False
    return True
