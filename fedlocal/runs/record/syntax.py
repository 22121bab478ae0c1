"""Parse source code, and digest it regardless of comments, formatting and Python's version."""

import ast
import inspect
import linecache
import warnings
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path
from types import FunctionType
from typing import Any, NamedTuple

from fedlocal.runs.record.record import digest_text

# The digest of source that cannot be read.
UNKNOWN_DIGEST = "unknown"
# Ending of an import that may be any module of a package, since its name is computed.
WILDCARD_SUFFIX = ".**"
_FALSE_AT_IMPORT = "__name__ == '__main__'", "TYPE_CHECKING", "typing.TYPE_CHECKING"
_Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda
# The source of a function is read once, since its file may be edited while the program runs.
_function_trees = dict[int, tuple[object, list[ast.AST]]]()


class ModuleSource(NamedTuple):
    """The digest of a module's syntax tree, and the dotted paths that it imports."""

    digest: str = UNKNOWN_DIGEST
    imports: tuple[str, ...] = ()


def read_module_source(file: Path) -> ModuleSource:
    """Describe a module's file; the digest is unknown if it cannot be read or parsed."""
    try:
        return _describe_source(file.read_bytes()) if file.suffix == ".py" else ModuleSource()
    except OSError:
        return ModuleSource()


@lru_cache(maxsize=4096)
def _describe_source(source: bytes) -> ModuleSource:
    if (module := _parse_source(source)) is None:
        return ModuleSource()
    # The bodies of `if __name__ == "__main__"` and `if TYPE_CHECKING` do not run at an import.
    statements = list[ast.AST]()
    for statement in module.body:
        if isinstance(statement, ast.If) and ast.unparse(statement.test) in _FALSE_AT_IMPORT:
            statements += statement.orelse
        else:
            statements.append(statement)
    return ModuleSource(digest_syntax_trees(statements), tuple(list_imports(statements)))


def _parse_source(source: str | bytes) -> ast.Module | None:
    """Return the syntax tree of a file; None if it is no valid Python."""
    try:
        # The import has already warned of invalid escape sequences.
        with warnings.catch_warnings(action="ignore"):
            return ast.parse(source)
    except SyntaxError, ValueError, RecursionError:
        return None


def find_function_asts(function: FunctionType) -> list[ast.AST]:
    """Return the syntax trees that may be a function's definition.

    There is usually one tree, several if lambdas share a line, and none if the source is missing.
    """
    code = function.__code__
    if id(code) not in _function_trees:
        file = inspect.getfile(function)
        linecache.checkcache(file)
        name_and_line = code.co_name, code.co_firstlineno
        trees = _index_functions("".join(linecache.getlines(file))).get(name_and_line, [])
        _function_trees[id(code)] = code, trees
    _, trees = _function_trees[id(code)]
    return trees


@lru_cache(maxsize=32)
def _index_functions(source: str) -> dict[tuple[str, int], list[ast.AST]]:
    """Return the syntax trees of all functions in the source, by (name, first line number)."""
    module = _parse_source(source)
    functions = dict[tuple[str, int], list[ast.AST]]()
    for node in walk_syntax_trees([module] if module else []):
        if isinstance(node, _Function):
            line = min(one.lineno for one in (node, *getattr(node, "decorator_list", ())))
            functions.setdefault((getattr(node, "name", "<lambda>"), line), []).append(node)
    return functions


def walk_syntax_trees(trees: list[ast.AST]) -> Iterator[ast.AST]:
    """Yield all nodes of several trees."""
    return (node for tree in trees for node in ast.walk(tree))


def digest_syntax_trees(trees: list[ast.AST]) -> str:
    """Return a digest of syntax trees that ignores docstrings, `pass` and the Python version.

    Unlike `ast.dump`, it omits empty fields of nodes, since new Python versions add such fields.
    """
    tokens = list[str]()
    pending: list[Any] = [trees]
    while pending:
        node = pending.pop()
        if isinstance(node, ast.Constant):
            tokens.append(ascii(node.value))
        elif isinstance(node, ast.AST):
            members = {
                key: child for key, child in ast.iter_fields(node) if child not in (None, [])
            }
            if isinstance(node, ast.JoinedStr):
                # Some versions add empty strings to the parts of an f-string.
                members["values"] = [
                    child for child in node.values if getattr(child, "value", 0) != ""
                ]
            tokens.append(f"{type(node).__name__}{[*members]}")
            pending += members.values()
        elif isinstance(node, list):
            items = [child for child in node if not _is_pass_or_bare_constant(child)]
            tokens.append(f"[{len(items)}]")
            pending += items
        else:
            tokens.append(ascii(node))
    return digest_text(" ".join(tokens))


def _is_pass_or_bare_constant(node: Any) -> bool:
    """Return whether a syntax node is `pass` or a bare constant, such as a docstring."""
    is_text = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    return is_text or isinstance(node, ast.Pass)


def list_imports(trees: list[ast.AST]) -> Iterator[str]:
    """Yield the dotted paths that statements import, with the dots of relative imports.

    >>> [*list_imports([ast.parse("import a.b; from ..c import d; import_module('e')")])]
    ['a.b', '..c.d', 'e']
    """
    for node in walk_syntax_trees(trees):
        match node:
            case ast.Import():
                yield from (alias.name for alias in node.names)
            case ast.ImportFrom():
                prefix = "." * node.level + (f"{node.module}." if node.module else "")
                yield from (prefix + alias.name for alias in node.names)
            case ast.Call(
                func=ast.Name("import_module" | "__import__") | ast.Attribute(attr="import_module"),
                args=[name, *_],
            ):
                yield _parse_dynamic_import_name(name)


def _parse_dynamic_import_name(argument: ast.expr) -> str:
    """Return the module name from the syntax of an `import_module` call's argument.

    A name that is computed at run time gives a wildcard: `f"models.{x}"` gives "models.**".
    """
    match argument:
        case ast.Constant(str(text)):
            return text
        case ast.JoinedStr([ast.Constant(str(text)), *_]) | ast.BinOp(ast.Constant(str(text))):
            return text.rpartition(".")[0] + WILDCARD_SUFFIX
    return WILDCARD_SUFFIX


def list_free_variables(trees: list[ast.AST]) -> set[str]:
    """Return the variables that a function reads and never assigns."""
    reads = set[str]()
    writes = set[str]()
    for node in walk_syntax_trees(trees):
        match node:
            case ast.Name(name, ast.Load()):
                reads.add(name)
            case ast.Name(name) | ast.arg(name):
                writes.add(name)
    return reads - writes


def iter_attribute_and_string_names(trees: list[ast.AST]) -> Iterator[str]:
    """Yield the attribute names and string literals in syntax trees, and `**name` unpackings.

    >>> sorted(iter_attribute_and_string_names([ast.parse("f(args.mu, cfg['p'], **options)")]))
    ['**options', 'mu', 'p']
    """
    for node in walk_syntax_trees(trees):
        match node:
            case ast.Attribute(attr=name) | ast.Constant(str(name)):
                yield name
            case ast.keyword(None, ast.Name(name) | ast.Attribute(attr=name)):
                yield f"**{name}"


def list_mutated_names(trees: list[ast.AST]) -> Iterator[str]:
    """Yield the names of the globals, nonlocals, attributes and containers that code may mutate.

    >>> sorted(list_mutated_names([ast.parse("seen['h'] = 1; self.log.append(2); stats.n += 3")]))
    ['seen', 'self.log', 'stats.n']
    """
    for node in walk_syntax_trees(trees):
        match node:
            case ast.Global(names) | ast.Nonlocal(names):
                yield from names
            case ast.Attribute(ctx=ast.Store()):
                yield ast.unparse(node)
            case ast.Subscript(owner, ctx=ast.Store()) | ast.Attribute(
                owner, "append" | "extend" | "add" | "add_" | "pop" | "update"
            ):
                yield ast.unparse(owner).partition("[")[0]
