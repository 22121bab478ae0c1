"""Format text for users: escape it for a terminal, table or page, and choose plurals.

Text is made safe once, where it is written; everywhere else it stays as it was typed. Each kind of
output has its function: `escape_control_characters` serves terminals, messages and logs.
"""

import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from markupsafe import Markup
    from rich.text import Text


# Control characters, separators of lines, changes of the writing direction, and halves of
# characters, which stand for bytes of file names that are not UTF-8.
CONTROL_CHARACTERS = re.compile("[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
# An underscore within a word is text, and so is a bracket without a target behind it.
MARKDOWN_SYNTAX = re.compile(r"[\\`*|]|(?<=])\(|(?<![^\W_])_|_(?![^\W_])")
# Python-Markdown, which MkDocs uses, takes no backslash before these.
MARKDOWN_ENTITIES = str.maketrans({"<": "&lt;", "&": "&amp;", "~": "&#126;", "$": "&#36;"})
LATEX_ESCAPES = str.maketrans(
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
FORMULA_PREFIXES = ("=", "+", "-", "@", "\t", "\r")


def escape_surrogates(text: str) -> str:
    r"""Return the text with lone surrogates escaped, since UTF-8 cannot encode them.

    >>> print(escape_surrogates("caf\udce9"))
    caf\udce9
    """
    return text.encode(errors="backslashreplace").decode()


def escape_control_characters(text: str) -> str:
    r"""Escape control characters as Python does, so that the text stays on one line.

    >>> print(escape_control_characters("red\x1b[31m"))
    red\x1b[31m
    """
    return CONTROL_CHARACTERS.sub(lambda found: found[0].encode("unicode_escape").decode(), text)


def escape_rich(text: str) -> Text:
    """Return a `Text` that the rich library prints literally, with control characters escaped.

    In a plain string, rich would interpret brackets as markup.
    """
    from rich.text import Text

    return Text(escape_control_characters(text))


def escape_markdown(text: str) -> str:
    r"""Escape text for a cell of a Markdown table.

    >>> print(escape_markdown("[4,3] *a* b_c [x](y)"))
    [4,3] \*a\* b_c [x]\(y)
    """
    escaped = MARKDOWN_SYNTAX.sub(r"\\\g<0>", escape_control_characters(text))
    return escaped.translate(MARKDOWN_ENTITIES)


def escape_latex(text: str) -> str:
    r"""Escape text for LaTeX.

    >>> print(escape_latex("5% of --x"))
    5\% of -{}-x
    """
    # Two hyphens would become a dash.
    return re.sub("-(?=-)", "-{}", escape_control_characters(text).translate(LATEX_ESCAPES))


def escape_matplotlib(text: str) -> str:
    r"""Escape text for matplotlib: dollar signs, which delimit math, and missing glyphs.

    >>> print(escape_matplotlib("$HOME and $PATH"))
    \$HOME and \$PATH
    """
    from matplotlib.font_manager import FontProperties, findfont, get_font

    families = FontProperties().get_family()
    fonts = [get_font(findfont(FontProperties(family=[name]))) for name in families]
    shown = (
        sign if any(font.get_char_index(ord(sign)) for font in fonts) else ascii(sign)[1:-1]
        for sign in escape_control_characters(text)
    )
    return "".join(shown).replace("$", r"\$")


def escape_html(text: str) -> Markup:
    r"""Escape text for HTML pages and for plotly figures, which also parse tags and entities.

    >>> print(escape_html("<b>R&D</b>"))
    &lt;b&gt;R&amp;D&lt;/b&gt;
    """
    from markupsafe import escape

    return escape(escape_control_characters(text))


def escape_csv_cell(text: str) -> str:
    """Escape a CSV cell that a spreadsheet would run as a formula; leave numbers unchanged.

    >>> escape_csv_cell("=1+1"), escape_csv_cell("-0.5")
    ("'=1+1", '-0.5')
    """
    text = escape_surrogates(text)
    return f"'{text}" if text.startswith(FORMULA_PREFIXES) and not is_number(text) else text


def is_number(text: str) -> bool:
    """Return whether `float` can parse the text, which includes "nan" and "inf"."""
    try:
        float(text)
    except ValueError:
        return False
    return True


def format_count(count: int, noun: str, format_spec: str = "") -> str:
    """Return a count followed by a noun, which gets a plural "s" unless the count is 1.

    `format_spec` is a Python format specification for the count.

    >>> format_count(1, "round"), format_count(0, "round"), format_count(60000, "example", ",")
    ('1 round', '0 rounds', '60,000 examples')
    """
    return f"{count:{format_spec}} {noun}{'' if count == 1 else 's'}"
