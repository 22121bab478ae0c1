"""Texts that people type, each of which some place reads as something else."""

TEXTS = (
    "<b>bold</b> </script> &amp;",
    "'single' and \"double\"",
    "=1+1",
    "+SUM(A1)",
    "-cmd",
    "@import",
    "Paris, France",
    "two\nlines",
    "a\ttab",
    "from $5_ to $6",
    r"$HOME_$ 50% & #1 {x} ~ ^ \ \$ _under_ a_b",
    "**stars** `code` ~~gone~~ | pipe | [link](x) ![picture](x) __init__",
    "[red]x[/red] [/] [/path] :smile:",
    r"C:\data\[x] \\ -- ---",
    "שלום e\u0301 \u202eturned",
    "漢字 😀 ❤️",
    "../../up %s {0} ${K}",
    "\x1b[31mred\x07",
    "not UTF-8 \udce9",
    "long " * 60 + "end",
)
