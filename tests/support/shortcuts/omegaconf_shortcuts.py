"""Shortcuts for reading and copying OmegaConf's nodes, of which a short run visits thousands.

Each shortcut gives the library's own result, which `tests/harness/test_hydra_shortcuts.py` checks.
"""

import ast
import inspect
from abc import ABCMeta
from collections.abc import Callable, Iterator
from copy import deepcopy
from functools import wraps
from importlib import import_module
from importlib.util import resolve_name
from types import CodeType, FunctionType, ModuleType
from typing import Any

from omegaconf import AnyNode, DictConfig, Node, ValueNode

# Their functions import from OmegaConf in every call, which takes longer than their work.
IMPORTING = "_utils", "base", "basecontainer", "dictconfig", "listconfig", "nodes", "omegaconf"
# The code that each of these functions had before.
ORIGINAL_CODE = dict[FunctionType, CodeType]()


def install_node_shortcuts() -> None:
    """Patch OmegaConf for the rest of this process."""
    for name in IMPORTING:
        _import_once(import_module(f"omegaconf.{name}"))
    for kind in _subclasses(Node):
        kind.__class__ = _WithoutVirtualSubclasses
    ValueNode.__init__ = _store_plain_values(ValueNode.__init__)
    AnyNode.__deepcopy__ = _skip_constructor(AnyNode.__deepcopy__)
    DictConfig._get_node = _find_existing_nodes(DictConfig._get_node)
    DictConfig._get_impl = _read_plain_values(DictConfig._get_impl)


class _WithoutVirtualSubclasses(ABCMeta):
    """No class is registered as a node, so the fast `isinstance` of plain classes suffices."""

    __instancecheck__ = type.__instancecheck__


def _subclasses(kind: type) -> set[type]:
    return {kind}.union(*map(_subclasses, kind.__subclasses__()))


def _is_plain(value: Any) -> bool:
    """Return whether a value is None, a number, or a text that is not missing or interpolated."""
    if type(value) is str:
        return value != "???" and "${" not in value
    return value is None or type(value) in (bool, int, float)


def _store_plain_values(init: Callable[..., None]) -> Callable[..., None]:
    """An untyped node accepts a plain value as it is."""

    @wraps(init)
    def init_node(self: ValueNode, parent: Any, value: Any, metadata: Any) -> None:
        if type(self) is AnyNode and _is_plain(value) and metadata.optional and not metadata.flags:
            vars(self).update(_metadata=metadata, _parent=parent, _flags_cache=None, _val=value)
        else:
            init(self, parent, value, metadata)

    return init_node


def _skip_constructor(copy: Callable[..., AnyNode]) -> Callable[..., AnyNode]:
    """OmegaConf constructs and validates an empty node, and then replaces its fields."""

    @wraps(copy)
    def copy_node(self: AnyNode, memo: dict[int, Any]) -> AnyNode:
        result = object.__new__(AnyNode)
        vars(result).update(vars(self), _metadata=deepcopy(self._metadata, memo), _flags_cache=None)
        return result

    return copy_node


def _child(group: DictConfig, key: Any) -> Node | None:
    content = vars(group)["_content"]
    return content.get(key) if type(content) is dict and type(key) is str else None


def _find_existing_nodes(find: Callable[..., Any]) -> Callable[..., Any]:
    """A key that exists passes every check, unless its value is required too."""

    @wraps(find)
    def get_node(self: DictConfig, key: Any, *flags: bool, **named: bool) -> Node | None:
        node = None if flags or named.get("throw_on_missing_value") else _child(self, key)
        return find(self, key, *flags, **named) if node is None else node

    return get_node


def _read_plain_values(get: Callable[..., Any]) -> Callable[..., Any]:
    """Return a plain value or a group with keys directly; OmegaConf reads everything else."""

    @wraps(get)
    def get_impl(self: DictConfig, key: Any, default_value: Any, validate_key: bool = True) -> Any:
        node = _child(self, key)
        if type(node) is AnyNode and _is_plain(node._val):
            return node._val
        if type(node) is DictConfig and type(vars(node)["_content"]) is dict:
            return node
        return get(self, key, default_value, validate_key)

    return get_impl


def _import_once(module: ModuleType) -> None:
    """Compile a module's functions again, with their imports from OmegaConf as its globals."""
    tree = _MoveImports(module).visit(ast.parse(inspect.getsource(module)))
    compiled = _code_objects(compile(tree, inspect.getfile(module), "exec"))
    by_place = {(code.co_qualname, code.co_firstlineno): code for code in compiled}
    for function in _functions(module):
        code = ORIGINAL_CODE[function] = function.__code__
        function.__code__ = by_place[code.co_qualname, code.co_firstlineno]


class _MoveImports(ast.NodeTransformer):
    def __init__(self, module: ModuleType) -> None:
        self._globals = vars(module)

    def visit_ImportFrom(self, node: ast.ImportFrom) -> ast.stmt:
        source = resolve_name("." * node.level + (node.module or ""), "omegaconf")
        if not node.col_offset or not source.startswith("omegaconf"):
            return node
        for alias in node.names:
            value = getattr(import_module(source), alias.name)
            assert self._globals.setdefault(alias.asname or alias.name, value) is value
        return ast.copy_location(ast.Pass(), node)


def _code_objects(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _code_objects(constant)


def _functions(module: ModuleType) -> set[FunctionType]:
    """Return the functions and methods that a module defines."""
    classes = [value for value in vars(module).values() if isinstance(value, type)]
    members = [member for owner in (module, *classes) for member in vars(owner).values()]
    functions = (m.__func__ if isinstance(m, staticmethod) else m for m in members)
    return {
        function
        for function in functions
        if isinstance(function, FunctionType) and function.__code__.co_filename == module.__file__
    }
