"""Find and digest the user's code behind the classes and functions of a run.

A module counts as a whole. A script or notebook also holds the call with its number of rounds, so
only its definitions count, with the variables that they read.
"""

import re
import sys
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from functools import partial
from types import FunctionType, MethodType, ModuleType
from typing import Any

from fedlocal.runs.record.mentions import (
    find_mentioned_names,
    format_comparable_variable,
    list_wrapped_definitions,
    walk_referenced_members,
)
from fedlocal.runs.record.modules import digest_user_source_files
from fedlocal.runs.record.names import get_module_name
from fedlocal.runs.record.record import VARIABLE_PREFIX, digest_text
from fedlocal.runs.record.syntax import (
    UNKNOWN_DIGEST,
    digest_syntax_trees,
    find_function_asts,
    list_free_variables,
    list_imports,
    list_mutated_names,
)
from fedlocal.utils.user_code import SCRIPT_NAMES, is_user_module


def digest_user_code(
    definitions: Iterable[Any], import_paths: Iterable[str], user_packages: Collection[str]
) -> dict[str, str]:
    """Return digests of the user's code that a run depends on, so that a resume detects edits.

    There is one entry for each imported file, each function of a script or notebook, and each
    constant variable that is collected from the code.

    Args:
        definitions: Classes and functions that the run uses.
        import_paths: Dotted import paths in the run's configuration.
        user_packages: Top-level packages that count as the user's code even if they are installed.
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
        for inner in list_wrapped_definitions(value):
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
        variables = dict(_list_closure_variables(function))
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
            self.variables += _list_defaults(function)


def _unwrap_to_functions(member: Any) -> list[FunctionType]:
    """Unwrap a method, property or decorated function into its plain functions, innermost last."""
    outer = [member] if isinstance(member, FunctionType) else []
    return outer + [
        function
        for inner in list_wrapped_definitions(member)
        for function in _unwrap_to_functions(inner)
    ]


def _list_defaults(function: FunctionType) -> list[tuple[str, Any]]:
    """Return the name and default value of each parameter that has a default."""
    # `inspect.signature` may fail on annotations that only a type checker can evaluate.
    names = function.__code__.co_varnames[: function.__code__.co_argcount]
    positional = zip(reversed(names), reversed(function.__defaults__ or ()), strict=False)
    return [*positional, *(function.__kwdefaults__ or {}).items()]


def _list_closure_variables(function: FunctionType) -> Iterator[tuple[str, Any]]:
    """Yield the name and value of each variable in a function's closure."""
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        # A cell may be empty.
        with suppress(ValueError):
            yield name, cell.cell_contents


def _is_script(module: str) -> bool:
    """Return whether a module is a script or a notebook, as opposed to an imported file."""
    return module in SCRIPT_NAMES or getattr(sys.modules.get(module), "__spec__", None) is None
