"""The syntax trees of the source files, parsed once for all tests."""

import ast
from functools import cache
from pathlib import Path


@cache
def parse_file(path: Path) -> ast.Module:
    return ast.parse(path.read_text())


@cache
def list_nodes(path: Path) -> list[ast.AST]:
    return [*ast.walk(parse_file(path))]
