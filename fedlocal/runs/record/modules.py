"""Find, parse and digest the user's modules and functions, without running any of them.

A digest does not depend on comments, formatting or Python's version.
"""

import ast
import inspect
import linecache
import os
import sys
import warnings
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, resolve_name
from pathlib import Path
from types import FunctionType
from typing import Any, NamedTuple

from fedlocal.runs.record.record import Edits, compare_common_keys, digest_text
from fedlocal.utils.run_warnings import get_logger
from fedlocal.utils.user_code import (
    SCRIPT_NAMES,
    get_top_level_package,
    is_core_library,
    is_user_file,
)

log = get_logger(__name__)

# The first digest of each loaded file, with the spec that an import or a reload replaces.
_digests_at_import = dict[Path, tuple[object, str]]()

# The digest of source that cannot be read.
UNKNOWN_DIGEST = "unknown"
# Ending of an import that may be any module of a package, since its name is computed.
WILDCARD_SUFFIX = ".**"
_FALSE_AT_IMPORT = "__name__ == '__main__'", "TYPE_CHECKING", "typing.TYPE_CHECKING"
_Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda
# The source of a function is read once, since its file may be edited while the program runs.
_function_trees = dict[int, tuple[object, list[ast.AST]]]()


def digest_user_source_files(
    import_paths: Iterable[str], user_packages: Collection[str]
) -> dict[str, str]:
    """Return the digest of each file of `find_user_modules`, by its path in its package."""
    digests = dict[str, str]()
    for module, file in find_user_modules(import_paths, user_packages).items():
        name = module.replace(".", "/") + ("/__init__.py" if file.stem == "__init__" else ".py")
        digests[name] = _combine_digests_if_edited(module, file, _read_module_source(file).digest)
    return digests


def find_user_modules(
    import_paths: Iterable[str], user_packages: Collection[str], computed: Collection[str] = ()
) -> dict[str, Path]:
    """Return the file of each of the user's modules that importing these dotted paths may run.

    A path names a module, or an object in a module. `user_packages` are top-level packages that
    count as the user's code even if they are installed. An import whose whole name is computed may
    stand for the modules in `computed`.
    """
    files = dict[str, Path]()
    pending = {*import_paths}
    seen = set[str]()
    while pending:
        seen.add(path := pending.pop())
        if path.endswith(WILDCARD_SUFFIX):
            package = path.removesuffix(WILDCARD_SUFFIX)
            pending.update(_iter_user_submodules(package, user_packages) if package else computed)
        for module, file in _locate_user_modules(path, user_packages):
            if module not in files:
                files[module] = file
                pending.update(list_absolute_imports(module, file))
        pending -= seen
    return files


def list_absolute_imports(module: str, file: Path) -> Iterator[str]:
    """Yield the absolute dotted paths that a module's file imports."""
    package = module if file.stem == "__init__" else module.rpartition(".")[0]
    for path in _read_module_source(file).imports:
        with suppress(ImportError):
            yield path if path == WILDCARD_SUFFIX else resolve_name(path, package)


def list_file_edits(code: Mapping[str, str], root: Path | None = None) -> Edits:
    """Return the files among a record's `code` that have changed, without importing any.

    A file in `root` takes precedence over the one that an import would find.
    """
    files = (name.removesuffix(".py") for name in code if name.endswith(".py"))
    modules = {name.removesuffix("/__init__").replace("/", ".") for name in files}
    packages = {*map(get_top_level_package, modules)}
    present = digest_user_source_files(modules, packages)
    own = {name: root / name for name in code if root and name.endswith(".py")}
    present |= {name: _read_module_source(x).digest for name, x in own.items() if x.is_file()}
    return compare_common_keys(code, present)


def _iter_user_submodules(package: str, user_packages: Collection[str]) -> Iterator[str]:
    """Yield the dotted names of all modules under `package`, if it is the user's code."""
    top, *inner = package.split(".")
    spec = _find_non_core_module_spec(top)
    if spec is None:
        return
    for root in spec.submodule_search_locations or ():
        folder = Path(root, *inner)
        if not is_user_file(folder / "__init__.py", user_packages):
            continue
        for file in folder.rglob("*.py"):
            parts = file.relative_to(folder).with_suffix("").parts
            yield ".".join([package, *parts]).removesuffix(".__init__")


def _find_non_core_module_spec(name: str) -> ModuleSpec | None:
    """Return a top-level module's import spec; None if missing, a script or a core library.

    Core libraries, such as torch and fedlocal itself, never count as the user's code.
    """
    if is_core_library(name) or name in SCRIPT_NAMES:
        return None
    try:
        return find_spec(name)
    except ImportError, ValueError:
        return None


def _locate_user_modules(
    import_path: str, user_packages: Collection[str]
) -> Iterator[tuple[str, Path]]:
    """Yield (module name, file) for each prefix of a dotted path that is a module of the user."""
    module, *inner = import_path.split(".")
    spec = _find_non_core_module_spec(module)
    if spec is None:
        return
    if spec.has_location and spec.origin:
        if not is_user_file(spec.origin, user_packages):
            return
        yield module, Path(spec.origin)
    folders = [*(spec.submodule_search_locations or ())]
    for name in inner:
        module += f".{name}"
        folders = [os.path.join(folder, name) for folder in folders]
        files = (
            candidate
            for base in folders
            for candidate in (os.path.join(base, "__init__.py"), f"{base}.py")
        )
        file = next(filter(_is_file_with_exact_case, files), None)
        if file is not None and is_user_file(file, user_packages):
            yield module, Path(file)


def _is_file_with_exact_case(path: str) -> bool:
    """Return whether a file exists; a name with capital letters must match in case exactly.

    On a case-insensitive file system, the class `Net` would otherwise be taken for `net.py`.
    """
    folder, name = os.path.split(path)
    return os.path.isfile(path) and (name.islower() or name in os.listdir(folder))


def _combine_digests_if_edited(module_name: str, file: Path, digest: str) -> str:
    """Return a file's current `digest`, combined with its earlier one if edited since its import.

    After such an edit, which causes a warning, a run may execute both versions: this process keeps
    the old code, while workers import the new code. The earlier digest is remembered from the first
    call after `module_name` was imported.
    """
    spec = getattr(sys.modules.get(module_name), "__spec__", None)
    known_spec, imported_digest = _digests_at_import.get(file, (None, digest))
    if spec is None or spec is not known_spec:
        imported_digest = digest
    _digests_at_import[file] = spec, imported_digest
    if imported_digest == digest:
        return digest
    log.warning("%s was edited after its import; restart Python to use the new code", file.name)
    return digest_text(imported_digest + digest)


class ModuleSource(NamedTuple):
    """The digest of a module's syntax tree, and the dotted paths that it imports."""

    digest: str = UNKNOWN_DIGEST
    imports: tuple[str, ...] = ()


def _read_module_source(file: Path) -> ModuleSource:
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
    for node in _walk_syntax_trees([module] if module else []):
        if isinstance(node, _Function):
            line = min(one.lineno for one in (node, *getattr(node, "decorator_list", ())))
            functions.setdefault((getattr(node, "name", "<lambda>"), line), []).append(node)
    return functions


def _walk_syntax_trees(trees: list[ast.AST]) -> Iterator[ast.AST]:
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
    for node in _walk_syntax_trees(trees):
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
    for node in _walk_syntax_trees(trees):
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
    for node in _walk_syntax_trees(trees):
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
    for node in _walk_syntax_trees(trees):
        match node:
            case ast.Global(names) | ast.Nonlocal(names):
                yield from names
            case ast.Attribute(ctx=ast.Store()):
                yield ast.unparse(node)
            case ast.Subscript(owner, ctx=ast.Store()) | ast.Attribute(
                owner, "append" | "extend" | "add" | "add_" | "pop" | "update"
            ):
                yield ast.unparse(owner).partition("[")[0]
