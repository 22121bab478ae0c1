"""Find and digest the user's code behind the classes and functions of a run.

A module counts as a whole. A script or notebook also holds the call with its number of rounds, so
only its definitions count, with the variables that they read. Of a variable, only the members count
whose names the source mentions. Plain values are formatted equally in every process.
"""

import re
import sys
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from enum import Enum
from functools import cached_property, partial
from math import prod
from types import FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedlocal.runs.record.modules import (
    UNKNOWN_DIGEST,
    digest_syntax_trees,
    digest_user_source_files,
    find_function_asts,
    iter_attribute_and_string_names,
    list_free_variables,
    list_imports,
    list_mutated_names,
)
from fedlocal.runs.record.record import VARIABLE_PREFIX, digest_text
from fedlocal.utils.user_code import SCRIPT_NAMES, is_user_module

# Attributes of layers that have no effect on the trained weights.
IGNORED_ATTRIBUTES = {
    *vars(nn.Module()),
    "inplace",
    "gradient_checkpointing",
    "use_cache",
    "support_avx512bf16_for_cpu",
    "transformers_version",
}
# Values up to which an array counts as a setting, as class weights do.
_MAX_VALUES = 4096
# Items up to which a container is searched for functions.
_MAX_ITEMS = 32

_SCALARS = type(None), int, float, complex, str, bytes, range, np.dtype, torch.dtype
# Characters from which a text is replaced by its beginning and a digest.
_TEXT_LENGTH_LIMIT = 100


def digest_user_code(
    definitions: Iterable[Any], import_paths: Iterable[str], user_packages: Collection[str]
) -> dict[str, str]:
    """Return digests of the user's code that a run depends on, so that a resume detects edits.

    There is one entry for each imported file, each function of a script or notebook, and each
    constant variable that is collected from the code.

    `definitions` are the run's classes and functions, and `import_paths` the dotted paths in its
    configuration. `user_packages` count as the user's code even if they are installed.
    """
    reader = _UserCodeCollector(user_packages)
    for definition in definitions:
        reader.collect_code(definition)
        if isinstance(definition, partial | MethodType):
            function = definition.func if isinstance(definition, partial) else definition
            reader.variables.append((getattr(function, "__name__", "partial"), definition))
    reader.read_variables()
    digests = digest_user_source_files({*import_paths, *reader.modules}, user_packages)
    for name, texts in reader.texts.items():
        digests[name] = (
            UNKNOWN_DIGEST if texts == {UNKNOWN_DIGEST} else digest_text(repr(sorted(texts)))
        )
    return dict(sorted(digests.items()))


class _UserCodeCollector:
    """Collects the user's code and variables that are reachable from classes and functions.

    They are hashed to detect edits between a run and its resume.

    Attributes:
        modules: Names of the modules to digest as whole files.
        texts: The source digests of each script function and the formatted values of each variable,
            by name. They are sets because names can repeat, as for lambdas.
        variables: The name and value of each variable that the code reads.
    """

    def __init__(self, packages: Collection[str]) -> None:
        self.modules = set[str]()
        self.texts = defaultdict[str, set[str]](set)
        self.variables = list[tuple[str, Any]]()
        self._mentioned = set[str]()
        self._mutated_names = set[str]()
        self._classes = list[type]()
        self._types = dict[str, type]()
        self._packages = packages
        self._visited = dict[int, Any]()

    def collect_code(self, value: Any) -> None:
        """Collect the code of a class, function or module, or of an object's class, recursively."""
        if id(value) in self._visited:
            return
        self._visited[id(value)] = value
        if isinstance(value, type):
            self._read_class(value)
        elif isinstance(value, FunctionType):
            self._read_function(value)
        elif isinstance(value, ModuleType):
            self.modules.add(value.__name__)
        else:
            self.collect_code(type(value))
        for inner in _list_wrapped_definitions(value):
            self.collect_code(inner)

    def read_variables(self) -> None:
        """Collect the code that the variables refer to, and the values of constant variables."""
        members = list[tuple[str, Any]]()
        count = -1
        # Further code may mention further members.
        while count < len(self.variables) + len(self._mentioned):
            count = len(self.variables) + len(self._mentioned)
            members = [
                member
                for name, value in self.variables
                for member in walk_referenced_members(name, value, self._mentioned)
            ]
            for name, value in members:
                owner = value.__self__ if isinstance(value, MethodType) else value
                self._types[name] = owner if isinstance(owner, type) else type(owner)
            for name, value in members:
                # The contents of a cache depend on earlier calls.
                if "." not in name or callable(value) or not self._is_mutated(name):
                    self.collect_code(value)
        for name, value in members:
            if isinstance(value, ModuleType) and is_user_module(value.__name__, self._packages):
                mentions = filter(str.isidentifier, self._mentioned)
                self.modules.update(f"{value.__name__}.{mention}" for mention in mentions)
            elif not self._is_mutated(name) and (text := format_comparable_variable(value)):
                self.texts[f"{VARIABLE_PREFIX} {name}"].add(text)

    def _is_mutated(self, name: str) -> bool:
        """Return whether code changes a variable, by its name or as `self` in its owner's class."""
        aliases = [name]
        parts = name.split(".")
        for end in range(1, len(parts)):
            cls = self._types.get(".".join(parts[:end]), object)
            aliases += [".".join([base.__name__, *parts[end:]]) for base in cls.__mro__]
        for cls in self._classes:
            if parts[0] in (base.__name__ for base in cls.__mro__):
                aliases += [".".join([base.__name__, *parts[1:]]) for base in cls.__mro__]
        return any(
            f"{alias}.".startswith(f"{mutated}.")
            for alias in aliases
            for mutated in self._mutated_names
        )

    def _read_class(self, cls: type) -> None:
        """Collect the module of a user's class, and its members if it is local or in a script."""
        for base in cls.__bases__:
            self.collect_code(base)
        module_name = get_module_name(cls)
        if not is_user_module(module_name, self._packages):
            return
        if not _is_script(module_name):
            self.modules.add(module_name)
            # A class that a function returns may read that function's arguments.
            if "<locals>" not in cls.__qualname__:
                return
        self._classes.append(cls)
        for name, member in vars(cls).items():
            if name == "__call__" or not (name.startswith("_") and name.endswith("_")):
                self.variables.append((f"{cls.__name__}.{name}", member))
            # Each version of Python generates other special methods, which have no source.
            elif any(map(find_function_asts, _unwrap_to_functions(member)[-1:])):
                self.collect_code(member)

    def _read_function(self, function: FunctionType) -> None:
        """Collect the module or source digest of a user's function, and the variables it reads."""
        module_name = str(function.__globals__.get("__name__"))
        if not is_user_module(module_name, self._packages):
            return
        trees = find_function_asts(function)
        self._mentioned |= find_mentioned_names(function)
        if function.__name__ not in ("__init__", "__post_init__"):
            owner = function.__qualname__.rpartition(".")[0].rpartition(".")[2]
            changed = {*list_mutated_names(trees)} - {"self"}
            self._mutated_names |= {re.sub(r"^(self|cls)\.", f"{owner}.", name) for name in changed}
        code = function.__code__
        variables = dict[str, Any]()
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            # A cell may be empty.
            with suppress(ValueError):
                variables[name] = cell.cell_contents
        if _is_script(module_name):
            digest = digest_syntax_trees(trees) if trees else UNKNOWN_DIGEST
            self.texts[f"{function.__qualname__} in the script"].add(digest)
            self.modules.update(list_imports(trees))
            variables = function.__globals__ | variables
        else:
            self.modules.add(module_name)
        names = list_free_variables(trees) & variables.keys()
        self.variables += [(name, variables[name]) for name in names if not name.startswith("__")]
        if _is_script(module_name) or "<locals>" in function.__qualname__:
            # `inspect.signature` may fail on annotations that only a type checker can evaluate.
            positional = reversed(code.co_varnames[: code.co_argcount])
            self.variables += zip(positional, reversed(function.__defaults__ or ()), strict=False)
            self.variables += (function.__kwdefaults__ or {}).items()


def _unwrap_to_functions(member: Any) -> list[FunctionType]:
    """Unwrap a method, property or decorated function into its plain functions, innermost last."""
    outer = [member] if isinstance(member, FunctionType) else []
    return outer + [
        function
        for inner in _list_wrapped_definitions(member)
        for function in _unwrap_to_functions(inner)
    ]


def _is_script(module: str) -> bool:
    """Return whether a module is a script or a notebook, as opposed to an imported file."""
    return module in SCRIPT_NAMES or getattr(sys.modules.get(module), "__spec__", None) is None


def find_mentioned_names(*definitions: Any) -> set[str]:
    """Return the attribute names and string literals in the source of user classes or functions.

    Other user code that the definitions refer to is searched too. The result approximates which
    configuration keys the code may read.
    """
    mentions = set[str]()
    visited = dict[int, Any]()
    pending = [*definitions]
    while pending:
        value = pending.pop()
        if id(value) in visited:
            continue
        visited[id(value)] = value
        pending += _list_wrapped_definitions(value)
        if isinstance(value, type) and is_user_module(get_module_name(value)):
            pending += [*value.__bases__, *vars(value).values()]
        elif isinstance(value, FunctionType) and is_user_module(get_module_name(value)):
            trees = find_function_asts(value)
            function_mentions = {*iter_attribute_and_string_names(trees)}
            mentions |= function_mentions
            for name in list_free_variables(trees):
                pending += _list_used_module_members(value.__globals__.get(name), function_mentions)
    return mentions


def _list_used_module_members(value: Any, names_in_source: set[str], depth: int = 3) -> list[Any]:
    """Return the members of a user's Python module whose names are in `names_in_source`.

    Members that are user modules too are expanded in turn, down to `depth` levels. Any value other
    than a user's module is returned as `[value]`.
    """
    if not (depth and isinstance(value, ModuleType) and is_user_module(value.__name__)):
        return [value]
    members = [vars(value)[name] for name in names_in_source & vars(value).keys()]
    return [
        one
        for member in members
        for one in _list_used_module_members(member, names_in_source, depth - 1)
    ]


def _list_wrapped_definitions(value: Any) -> list[Any]:
    """Return the function that a method, property, `partial` or decorator wraps, in a list.

    For a bound method, the list starts with its object's class. It is empty for any other value.
    """
    if isinstance(value, MethodType):
        return [type(value.__self__), value.__func__]
    if isinstance(value, staticmethod | classmethod):
        return [value.__func__]
    if isinstance(value, partial | cached_property):
        return [value.func]
    if isinstance(value, property):
        return [value.fget]
    is_wrapper = callable(value) and "__wrapped__" in getattr(value, "__dict__", ())
    return [vars(value)["__wrapped__"]] if is_wrapper else []


def walk_referenced_members(
    name: str, value: Any, names_in_source: Collection[str], depth: int = 4
) -> Iterator[tuple[str, Any]]:
    """Yield (dotted name, value) for a variable and the nested members that user code may read.

    `names_in_source` holds the attribute names and strings in that code, and `depth` limits the
    nesting. Unread members are skipped because a resume may change them, such as the number of
    rounds in a configuration.

    >>> [*walk_referenced_members("cfg", {"rounds": 9, "loss": {"mu": 1}}, {"loss", "mu"})][1:]
    [('cfg.loss', {'mu': 1}), ('cfg.loss.mu', 1)]
    """
    value = unwrap_omegaconf(value)
    yield name, value
    if not depth:
        return
    is_unpacked = f"**{name.rpartition('.')[2]}" in names_in_source
    for key, member in _get_referenced_members(value, names_in_source, is_unpacked).items():
        if key not in IGNORED_ATTRIBUTES and not str(key).startswith("_"):
            yield from walk_referenced_members(f"{name}.{key}", member, names_in_source, depth - 1)


def _get_referenced_members(
    value: Any, names_in_source: Collection[str], is_unpacked: bool
) -> Mapping[Any, Any]:
    """Return the members of a value that the user's code may read, by name or index.

    `names_in_source` holds the names in that code. With `is_unpacked`, the code passes the value as
    `**value`, so all members count.
    """
    if isinstance(value, partial):
        return {"func": value.func, **dict(enumerate(value.args)), **value.keywords}
    if isinstance(value, MethodType):
        return _get_referenced_members(value.__self__, names_in_source, is_unpacked=False)
    if isinstance(value, Tensor | ModuleType) or is_class_or_function(value):
        return {}
    if isinstance(value, nn.Module):
        # A module without parameters is a loss or a transform.
        has_parameters = next(value.parameters(), None) is not None
        return {} if has_parameters else vars(value) | dict(value.named_buffers())
    if isinstance(value, list | tuple):
        members = dict(zip(getattr(value, "_fields", range(_MAX_ITEMS)), value, strict=False))
    else:
        members = value if isinstance(value, dict) else getattr(value, "__dict__", {})
    if len(members) > _MAX_VALUES:
        return {}
    is_small = len(members) <= _MAX_ITEMS
    return {
        key: member
        for key, member in members.items()
        if isinstance(key, str | int)
        and (is_unpacked or key in names_in_source or (is_small and is_class_or_function(member)))
    }


def format_comparable_variable(value: Any) -> str | None:
    """Format numbers, strings, their collections and small arrays; return None for other values.

    >>> format_comparable_variable("sum"), format_comparable_variable(Tensor([1]).device)
    ("'sum'", None)
    """
    if type(value) in (Tensor, np.ndarray) and not getattr(value, "requires_grad", False):
        # Sparse and meta tensors, and those that a transform has left behind, have no values.
        with suppress(RuntimeError):
            return format_plain_value(value.tolist()) if prod(value.shape) <= _MAX_VALUES else None
    is_large = isinstance(value, list | tuple) and len(value) > _MAX_VALUES
    return None if is_large else format_plain_value(value)


def format_plain_value(value: Any) -> str | None:
    """Return the text of a number, a string or a collection of them; None for any other value.

    >>> format_plain_value((np.float32(0.5), {"b", "a"})), format_plain_value([object()])
    ("[0.5, ['a', 'b']]", None)
    """
    if isinstance(value, Enum):
        return value.name
    if isinstance(value, np.generic):
        return repr(value.item())
    if isinstance(value, _SCALARS):
        return abbreviate_with_digest(repr(value))
    if not isinstance(value, list | tuple | set | frozenset):
        return None
    items = list[str]()
    for item in value:
        if (text := format_plain_value(item)) is None:
            return None
        items.append(text)
    ordered = items if isinstance(value, list | tuple) else sorted(items)
    return abbreviate_with_digest(f"[{', '.join(ordered)}]")


def unwrap_omegaconf(value: Any) -> Any:
    """Return a container of OmegaConf as a dict or list, and any other value unchanged."""
    if not get_module_name(type(value)).startswith("omegaconf."):
        return value
    from omegaconf import OmegaConf
    from omegaconf.errors import OmegaConfBaseException

    try:
        return OmegaConf.to_container(value, resolve=True)
    except OmegaConfBaseException:
        return OmegaConf.to_container(value)


def abbreviate_with_digest(text: str) -> str:
    """Abbreviate a text of 100 or more characters to its first 30 characters and its digest."""
    return text if len(text) < _TEXT_LENGTH_LIMIT else f"{text[:30]}... {digest_text(text)}"


def is_class_or_function(value: Any) -> bool:
    """Return whether a value is a class or a function."""
    return callable(value) and not isinstance(value, nn.Module) and hasattr(value, "__name__")


def get_module_name(definition: Any) -> str:
    """Return the name of the module that defines a class or function."""
    module = str(getattr(definition, "__module__", None) or "builtins")
    return "__main__" if module in SCRIPT_NAMES else module
