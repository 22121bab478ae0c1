"""Find the modules that a user's module imports, and whether it shares state with them."""

import ast
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cached_property, lru_cache
from importlib.util import resolve_name
from pathlib import Path, PurePath
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from fedlocal.runs.record.syntax import (
    WILDCARD_SUFFIX,
    digest_syntax_trees,
    find_function_asts,
    list_imports,
    parse_source,
    select_import_time_statements,
    walk_syntax_trees,
)

Modules = Mapping[str, ModuleType]
# Stands for a name that code computes when it runs.
_ANY_NAME = "*"
_MISSING = object()


class _SourceNames(NamedTuple):
    """The dotted paths that a file imports, and the globals and attributes that it assigns."""

    imported: tuple[str, ...] = ()
    assigned: tuple[str, ...] = ()


def find_imported_modules(names: Iterable[str], modules: Modules) -> set[str]:
    """Return `names`, and the names of all `modules` that those import directly or indirectly."""
    found = set[str]()
    pending = {*names}
    while pending:
        name = pending.pop()
        found.add(name)
        for path in (name, *_iter_import_paths(modules[name], modules)):
            pending |= {*list_modules_on_path(path, modules)} - found
    return found


class ImportComparison:
    """Compares the earlier copies of the user's modules with those in `sys.modules`."""

    def __init__(self, earlier: Modules) -> None:
        self._earlier = earlier

    def is_outdated(self, name: str) -> bool:
        """Return whether a module imports anything but equal constants from a replaced module."""
        if not all(parent in sys.modules for parent in list_modules_on_path(name, self._earlier)):
            return True
        paths = _iter_import_paths(self._earlier[name], self._earlier)
        return not all(map(self._is_same_import, paths))

    def _is_same_import(self, path: str) -> bool:
        """Return whether the object at a dotted path may stand for its present copy."""
        if not (owners := list_modules_on_path(path, self._earlier)):
            return True
        owner = max(owners, key=len)
        if owner not in sys.modules:
            return False
        old, new = self._earlier[owner], sys.modules[owner]
        member = path[len(owner) + 1 :]
        if old is not new and member in vars(old):
            return self._have_same_constants(vars(old), vars(new), [member], set())
        return self._is_same_constant(old, new, set())

    def _is_same_constant(self, old: Any, new: Any, seen_ids: set[int]) -> bool:
        """Return whether two values are identical, or equal and unable to change.

        A function or a module qualifies if all of its values do. A class does not, because its
        copy is another type. `seen_ids` is updated in place, and ends cycles.
        """
        # Help and completion import this file, and need no torch.
        from torch import device

        if old is new:
            return True
        if type(old) is not type(new):
            return False
        if type(old) in (int, float, str, bytes, range, frozenset, device) or isinstance(
            old, PurePath
        ):
            return old == new
        if type(old) is tuple:
            pairs = zip(old, new, strict=False)
            return len(old) == len(new) and all(self._is_same_constant(*p, seen_ids) for p in pairs)
        if id(old) in seen_ids:
            return True
        seen_ids.add(id(old))
        if isinstance(old, ModuleType):
            names = [name for name in vars(old) | vars(new) if not name.startswith("__")]
            return self._have_same_constants(vars(old), vars(new), names, seen_ids)
        return isinstance(old, FunctionType) and self._is_same_function(old, new, seen_ids)

    def _is_same_function(self, old: FunctionType, new: FunctionType, seen_ids: set[int]) -> bool:
        """Return whether two functions have the same source, and read only equal constants."""
        trees = find_function_asts(old)
        if not trees or old.__closure__ or vars(old) or any(list_imports(trees)):
            return False
        if digest_syntax_trees(trees) != digest_syntax_trees(find_function_asts(new)):
            return False
        if not self._is_same_constant(_get_defaults(old), _get_defaults(new), seen_ids):
            return False
        names = {node.id for node in walk_syntax_trees(trees) if isinstance(node, ast.Name)}
        return self._have_same_constants(old.__globals__, new.__globals__, names, seen_ids)

    def _have_same_constants(
        self, old: dict[str, Any], new: dict[str, Any], names: Iterable[str], seen_ids: set[int]
    ) -> bool:
        """Return whether `names` are equal constants in the globals of two modules."""
        return all(
            self._variables.isdisjoint([name, _ANY_NAME])
            and self._is_same_constant(old.get(name, _MISSING), new.get(name, _MISSING), seen_ids)
            for name in names
        )

    @cached_property
    def _variables(self) -> set[str]:
        """The names that may get another value after their module's import."""
        return {name for one in self._earlier.values() for name in _read_names(one).assigned}


def _get_defaults(function: FunctionType) -> tuple[Any, ...]:
    return function.__defaults__, *(function.__kwdefaults__ or {}).values()


def list_modules_on_path(path: str, modules: Modules) -> list[str]:
    """Return the names of the `modules` that are a dotted path or a prefix of it."""
    return [name for name in modules if f"{path}.".startswith(f"{name}.")]


def _iter_import_paths(module: ModuleType, modules: Modules) -> Iterator[str]:
    """Yield the absolute paths that a module imports; a computed name may be any of `modules`."""
    for path in _read_names(module).imported:
        with suppress(ImportError):
            absolute = resolve_name(path.removesuffix(WILDCARD_SUFFIX), module.__package__)
            if path.endswith(WILDCARD_SUFFIX):
                yield from (name for name in modules if name.startswith(absolute))
            else:
                yield absolute


def _read_names(module: ModuleType) -> _SourceNames:
    """Return the names in a module's file; none if it has no readable source."""
    try:
        return _parse_names(Path(vars(module).get("__file__") or "").read_bytes())
    except OSError:
        return _SourceNames()


@lru_cache(maxsize=4096)
def _parse_names(source: bytes) -> _SourceNames:
    tree = parse_source(source)
    statements = select_import_time_statements(tree) if tree else []
    return _SourceNames((*list_imports(statements),), (*_iter_assigned_names(statements),))


def _iter_assigned_names(trees: list[ast.AST]) -> Iterator[str]:
    """Yield the names with which code may assign a module's variable after its import."""
    nodes = [*walk_syntax_trees(trees)]
    imported = {node.asname or node.name for node in nodes if isinstance(node, ast.alias)}
    for node in nodes:
        match node:
            case ast.Global(names):
                yield from names
            case ast.Attribute(owner, name, ast.Store()) if ast.unparse(owner) != "self":
                yield name
            case ast.Call(ast.Name("globals")):
                yield _ANY_NAME
            case ast.Call(ast.Name("setattr" | "vars"), [owner, *_]) | ast.Attribute(
                owner, "__dict__"
            ):
                if ast.unparse(owner) in imported:
                    yield _ANY_NAME
