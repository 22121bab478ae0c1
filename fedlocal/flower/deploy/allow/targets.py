"""Decide from an app's source, without importing it, whether the app defines a `_target_`."""

import ast
import re
import sys
from collections.abc import Mapping
from importlib.util import find_spec

_DEFINITIONS = (ast.FunctionDef, ast.ClassDef)


def is_defined_in_app(target: str, files: Mapping[str, bytes]) -> bool:
    r"""Return whether MODULE.NAME is a public top-level function or class of an app.

    Hydra follows any chain of attributes, so a prefix such as `mine.` would prove nothing.

    >>> files = {"mine.py": b"import os\nfrom os import system\ndef sharp(): ..."}
    >>> [is_defined_in_app(f"mine.{name}", files) for name in ("sharp", "system", "os.system")]
    [True, False, False]
    """
    if not re.fullmatch(r"[A-Za-z]\w*(\.[A-Za-z]\w*)+", target, re.ASCII):
        return False
    *modules, name = target.split(".")
    if _is_shadowed(modules[0], files):
        return False
    for depth in range(1, len(modules)):
        package = "/".join(modules[:depth])
        # An attribute of a package takes precedence over its submodule.
        if (
            f"{package}.py" in files
            or _find_last_binding(modules[depth], package, files) is not None
        ):
            return False
    return isinstance(_find_last_binding(name, "/".join(modules), files), _DEFINITIONS)


def _is_shadowed(module: str, files: Mapping[str, bytes]) -> bool:
    """Return whether importing the top-level `module` could load code from outside the app.

    That code may be in the standard library, already imported, or installed. `files` maps the app's
    file paths to their content.
    """
    if module in sys.stdlib_module_names or module in sys.modules:
        return True
    # An installed package takes precedence over a folder without __init__.py.
    return _get_module_source(module, files) is None and find_spec(module) is not None


def _get_module_source(module: str, files: Mapping[str, bytes]) -> bytes | None:
    """Return the source of an app's module or package, given as `a/b`; None if it is absent."""
    return files.get(f"{module}/__init__.py", files.get(f"{module}.py"))


def _find_last_binding(name: str, module: str, files: Mapping[str, bytes]) -> ast.stmt | None:
    """Return the last top-level statement that may define, assign or import `name`; or None.

    `module` is a path such as `a/b`. Its source is taken from `files`, the app's files by path.
    """
    body = ast.parse(_get_module_source(module, files) or b"").body
    bindings = (statement for statement in reversed(body) if _can_bind_name(statement, name))
    return next(bindings, None)


def _can_bind_name(node: ast.AST, name: str) -> bool:
    """Return whether an AST node may define, assign or import `name` at module level."""
    match node:
        case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
            return node.name == name
        case ast.Name(ctx=ast.Store()):
            return node.id == name
        case ast.alias():
            return (node.asname or node.name.partition(".")[0]) in (name, "*")
    return any(_can_bind_name(child, name) for child in ast.iter_child_nodes(node))
