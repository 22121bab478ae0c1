"""Forward imports of renamed modules and objects, with a warning that gives the new name.

Users' scripts, yaml files, pickles and pyproject files may hold any name that a released version
offered. `fedlocal._compat.renames` lists them.
"""

import sys
from collections.abc import Callable, Mapping, Sequence
from functools import wraps
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import find_spec
from inspect import get_annotations, signature
from pathlib import Path
from types import ModuleType
from typing import Any

from fedlocal._compat.member_clashes import has_direct_override
from fedlocal._compat.renames import ARGUMENTS, MEMBERS, MODULES, NAMES
from fedlocal.utils.run_warnings import record_warning, warn

PACKAGES = ("fedlocal", "partitions", "strategies")
# Warnings that this process has given.
ISSUED_WARNINGS = set[str]()


def find_current_name(legacy_name: str) -> str | None:
    """Return the current dotted name of a renamed module or object; None if it is unchanged.

    >>> find_current_name("fedlocal.compress.sparse"), find_current_name("fedlocal.clock.together")
    ('fedlocal.slots.compress.sparse', 'fedlocal.rounds.clock.combined_seconds')
    """
    if legacy_name in NAMES:
        return NAMES[legacy_name]
    parts = legacy_name.split(".")
    for length in range(len(parts), 1, -1):
        if current_module := MODULES.get(".".join(parts[:length])):
            moved = ".".join([current_module, *parts[length:]])
            # A file may have moved again inside a folder that was moved before.
            return (current_module not in PACKAGES and find_current_name(moved)) or moved
    return None


# Current modules that legacy names are added to.
MODULES_WITH_ALIASES = {
    *(module for name in NAMES if not find_current_name(module := name.rpartition(".")[0])),
    *(name.rpartition(".")[0] for name in MEMBERS),
    *(name.rsplit(".", 2)[0] for name in ARGUMENTS),
}


class LegacyNameFinder(MetaPathFinder):
    """Import finder that keeps the legacy names of renamed modules and objects importable.

    A legacy module name gives a stub that forwards to the current module. A current module whose
    objects were renamed is loaded with aliases for them. This finder precedes the other finders.
    Otherwise the submodules of a legacy package would be found in the folder of the current
    package, and loaded a second time.
    """

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """See `importlib.abc.MetaPathFinder`."""
        if name.partition(".")[0] not in PACKAGES:
            return None
        if name in MODULES_WITH_ALIASES:
            spec = PathFinder.find_spec(name, path)
            if spec and isinstance(spec.loader, SourceFileLoader):
                spec.loader = AliasAddingLoader(spec.loader.name, spec.loader.path)
            return spec
        current_name = find_current_name(name)
        current_spec = None if current_name is None else _find_module_spec(current_name)
        if current_spec is None:
            return None
        return ModuleSpec(name, LegacyModuleLoader(), origin=current_spec.origin, is_package=True)


class LegacyModuleLoader(Loader):
    """Loader of the stub that is imported under the legacy name of a moved module.

    The stub has no code. It forwards each attribute to its current location, with a warning.
    """

    def create_module(self, spec: ModuleSpec) -> None:
        """See `importlib.abc.Loader`."""

    def exec_module(self, module: ModuleType) -> None:
        """See `importlib.abc.Loader`."""
        vars(module)["__getattr__"] = _make_module_getattr(module.__name__)


class AliasAddingLoader(SourceFileLoader):
    """Module loader that adds deprecated aliases of renamed objects, members and arguments."""

    def exec_module(self, module: ModuleType) -> None:
        """See `importlib.abc.Loader`."""
        super().exec_module(module)
        namespace = vars(module)
        namespace["__getattr__"] = _make_module_getattr(
            module.__name__, namespace.get("__getattr__")
        )
        for name, members in MEMBERS.items():
            kind = namespace.get(name.rpartition(".")[2])
            # A user's own package may have the name of a bundled package.
            if name.rpartition(".")[0] == module.__name__ and kind is not None:
                for legacy_name, current_name in members.items():
                    setattr(kind, legacy_name, LegacyMember(legacy_name, current_name))
                if hasattr(kind, "_fields"):
                    _accept_legacy_arguments(kind, "__new__", members)
                    _accept_legacy_arguments(kind, "_replace", members)
                elif get_annotations(kind).keys() & members.values():
                    _accept_legacy_pickles(kind, members)
        for name, arguments in ARGUMENTS.items():
            module_name, kind, method = name.rsplit(".", 2)
            if module_name == module.__name__:
                _accept_legacy_arguments(namespace[kind], method, arguments)


class LegacyMember:
    """Descriptor that forwards a class member's legacy name to its current name, with a warning."""

    def __init__(self, legacy_name: str, current_name: str) -> None:
        self._legacy_name = legacy_name
        self._current_name = current_name

    def __get__(self, instance: Any, owner: type) -> Any:
        """Return the renamed member; a method that is now a function is bound to the instance."""
        # A class that overrides the legacy name, and has been warned of it, comes here by super().
        overriders = [
            base for base in owner.__mro__ if vars(base).get(self._legacy_name, self) is not self
        ]
        if overriders and instance is not None:
            return getattr(super(overriders[-1], instance), self._current_name)
        _warn_renamed(f"{owner.__name__}.{self._legacy_name}", self._current_name)
        if "." in self._current_name:
            return _bind_as_method(_import_object(self._current_name), instance)
        return getattr(owner if instance is None else instance, self._current_name)


def alias_renamed_method_overrides(subclass: type) -> None:
    """Make a user's override of a renamed base-class member take effect, and warn of the rename.

    If the new `subclass` overrides a member under its legacy name only, that definition is
    also set under the current name, which is the one that fedlocal calls.
    """
    for base in subclass.__mro__[1:]:
        names = MEMBERS.get(f"{base.__module__}.{base.__qualname__}", {})
        for legacy_name, current_name in names.items():
            # A user's unrelated helper or field may have the legacy name.
            if has_direct_override(
                subclass, legacy_name, vars(base)[current_name], match_parameter_name=False
            ):
                _warn_renamed(
                    f"{subclass.__name__}.{legacy_name}", current_name, "rename it", stacklevel=5
                )
                if current_name not in vars(subclass):
                    setattr(subclass, current_name, vars(subclass)[legacy_name])


def _make_module_getattr(
    module_name: str, original_getattr: Callable[[str], Any] | None = None
) -> Callable[[str], Any]:
    """Return a module-level `__getattr__` that resolves renamed objects, with a warning.

    Args:
        module_name: The module's name.
        original_getattr: The `__getattr__` that the module itself defines.
    """

    def get(name: str) -> Any:
        legacy_name = f"{module_name}.{name}"
        if original_getattr is not None and legacy_name not in NAMES:
            return original_getattr(name)
        if name == "__all__" and (current_name := find_current_name(module_name)):
            return _list_public_names(module_name, current_name)
        if name == "__file__" and (current_name := find_current_name(module_name)):
            # `inspect` reads this of all modules, also in the middle of an import of torch.
            path = Path(__file__).parents[2].joinpath(*current_name.split("."))
            return str(path / "__init__.py" if path.is_dir() else path.with_suffix(".py"))
        if (
            not (current_name := find_current_name(legacy_name))
            or (value := _import_object(current_name)) is None
        ):
            raise AttributeError(f"module {module_name!r} has no attribute {name!r}", name=name)
        if not name.startswith("__"):
            changed = legacy_name if legacy_name in NAMES else module_name
            _warn_renamed(changed, find_current_name(changed))
        return value

    return get


def _list_public_names(legacy_name: str, current_name: str) -> list[str]:
    """Return the `__all__` of the stub that stands in for a moved module.

    It has the public names of the module `current_name`, and the old names of the objects that the
    module `legacy_name` offered before they were renamed or moved.
    """
    module = import_module(current_name)
    names = getattr(module, "__all__", [name for name in vars(module) if name[0] != "_"])
    changed = [name for name in NAMES if name.rpartition(".")[0] == legacy_name]
    return sorted({*names, *(name.rpartition(".")[2] for name in changed)})


def _find_module_spec(name: str) -> ModuleSpec | None:
    """Return the import spec of a module; None if there is no such module."""
    try:
        return find_spec(name)
    except ModuleNotFoundError:
        # The parent is a plain module, not a package.
        return None


def _import_object(name: str) -> Any:
    """Import an object by its dotted name; return None if it does not exist.

    An attribute of a package takes precedence over a submodule with the same name.
    """
    module, _, last = name.rpartition(".")
    attribute = getattr(import_module(module), last, None)
    return import_module(name) if attribute is None and _find_module_spec(name) else attribute


def _bind_as_method(function: Callable[..., Any], instance: Any) -> Callable[..., Any]:
    """Let a function that has replaced a method still be called like that method.

    `instance` is passed as the parameter that has its class's name in lower case, such as `clock`
    for a `Clock`. If `instance` is None, the function is returned unchanged.
    """
    if instance is None:
        return function
    instance_parameter = type(instance).__name__.lower()
    others = [name for name in signature(function).parameters if name != instance_parameter]

    def call(*args: Any, **named: Any) -> Any:
        return function(
            **{instance_parameter: instance}, **dict(zip(others, args, strict=False)), **named
        )

    return call


def _accept_legacy_pickles(cls: Any, renamed_fields: Mapping[str, str]) -> None:
    """Let a class load pickles that hold its fields under their old names.

    Args:
        cls: A class without a `__setstate__` of its own.
        renamed_fields: Maps each legacy field to the current one.
    """

    def set_state(instance: Any, state: dict[str, Any]) -> None:
        vars(instance).update({renamed_fields.get(key, key): value for key, value in state.items()})

    cls.__setstate__ = set_state


def _accept_legacy_arguments(
    cls: type, method_name: str, renamed_keywords: Mapping[str, str]
) -> None:
    """Patch a method in place to accept the old names of renamed keywords, with a warning.

    Args:
        cls: The class that defines the method.
        method_name: The method's name.
        renamed_keywords: Maps each legacy keyword to the current one.
    """
    raw = vars(cls)[method_name]
    function = getattr(raw, "__func__", raw)

    @wraps(function)
    def call(*args: Any, **named: Any) -> Any:
        for legacy_name in renamed_keywords.keys() & named.keys():
            _warn_renamed(
                f"{function.__qualname__}({legacy_name}=)", f"{renamed_keywords[legacy_name]}="
            )
            named[renamed_keywords[legacy_name]] = named.pop(legacy_name)
        return function(*args, **named)

    # A classmethod or a staticmethod wraps its function.
    setattr(cls, method_name, call if function is raw else type(raw)(call))


def _warn_renamed(
    legacy_name: str, current_name: str | None, advice: str = "", stacklevel: int = 3
) -> None:
    """Issue a FutureWarning that `legacy_name` is now called `current_name`.

    A process shows each message once; a repetition only goes to the run's log of warnings. `advice`
    replaces the message's default ending, "use that".
    """
    message = f"{legacy_name} is now {current_name}; {advice or 'use that'}"
    # Hydra looks up a name several times, at several places.
    if message in ISSUED_WARNINGS:
        record_warning(message, FutureWarning)
    else:
        ISSUED_WARNINGS.add(message)
        warn(message, FutureWarning, stacklevel=stacklevel)


def install_legacy_name_finder() -> None:
    """Install the import hook that keeps renamed modules and objects importable by old names."""
    if not any(isinstance(finder, LegacyNameFinder) for finder in sys.meta_path):
        sys.meta_path.insert(0, LegacyNameFinder())
