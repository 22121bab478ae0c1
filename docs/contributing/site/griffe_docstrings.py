"""Extension of the site that prepares docstrings for the reference.

A doctest (`>>>`) is shown as code, and the indented papers of a strategy as a quotation; Markdown
would do the opposite. A public class also shows the arguments that it inherits from an internal
base class, because the reference has no entry for that base class.
"""

import re
import runpy
from pathlib import Path
from typing import Any

import griffe

EXAMPLE = re.compile(r"^( *)>>> .*(?:\n\1\S.*)*", re.MULTILINE)
PAPERS = re.compile(r"^    \S.*(?:\n    \S.*)*", re.MULTILINE)
ARGUMENTS = re.compile(r"^(Args|Attributes):$", re.MULTILINE)


class Docstrings(griffe.Extension):
    """Rewrites docstrings as Markdown."""

    def on_object(self, *, obj: griffe.Object, **_: Any) -> None:
        """Mark the doctests and the papers in a docstring."""
        if obj.docstring:
            text = EXAMPLE.sub(_fenced, obj.docstring.value)
            obj.docstring.value = PAPERS.sub(_quoted, text) if obj.is_module else text

    def on_package(self, *, pkg: griffe.Module, **_: Any) -> None:
        """Append the docstrings of internal base classes to those of public classes."""
        names = runpy.run_path(str(Path(__file__).with_name("public_api.py")))["public_names"]()
        found = [pkg[name.partition(".")[2]] for name in names if name.startswith(f"{pkg.name}.")]
        public = {one.canonical_path: one for one in found if one.is_class}
        for kind in public.values():
            for base in kind.mro():
                text = base.docstring.value if base.docstring else ""
                if kind.docstring and base.canonical_path not in public and ARGUMENTS.search(text):
                    kind.docstring.value += f"\n\n**From the base class `{base.name}`.** {text}"


def _fenced(example: re.Match[str]) -> str:
    indent = example[1]
    return f"{indent}```pycon\n{example[0]}\n{indent}```"


def _quoted(papers: re.Match[str]) -> str:
    lines = [f"> {line.strip()}" for line in papers[0].splitlines()]
    # Two spaces end a line: the next one is of another paper.
    return "\n".join(re.sub(r"(https://\S+)$", r"\1  ", line) for line in lines)
