"""Import public names lazily, and find our packages when a user's module hides one.

`import strategies` gives the user's file or package, if there is one, extended by the names of our
package. Our package can always be imported as `fedlocal.strategies`, which is the same module as
`strategies` where nothing hides it.
"""

import os
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import find_spec, spec_from_file_location
from pathlib import Path
from time import time_ns
from types import ModuleType
from typing import Any

INSTALL_ROOT = Path(__file__).parents[2]
# Nanoseconds since the epoch; `import fedlocal` imports this module.
IMPORTED_AT = time_ns()
PACKAGES = ("strategies", "partitions", "conf")


def create_lazy_exports(
    package: str, submodules: Mapping[str, str]
) -> tuple[Callable[[str], Any], Callable[[], list[str]]]:
    """Return the module-level `__getattr__` and `__dir__` for a package with lazy imports.

    A public name is imported only when it is first accessed, so commands that do not need torch
    start without importing it. `submodules` maps each public name to the submodule that defines it.
    """

    def import_attribute(name: str) -> Any:
        if name not in submodules:
            folder = Path(sys.modules[package].__path__[0], name)
            if name.islower() and (folder / "__init__.py").is_file():
                return import_module(f"{package}.{name}")
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return getattr(import_module(f"{package}.{submodules[name]}"), name)

    def list_names() -> list[str]:
        return sorted({*vars(sys.modules[package]), *submodules})

    return import_attribute, list_names


def install_shadowed_package_finder() -> None:
    """Install the import hook for users' modules named `strategies`, `partitions` or `conf`.

    fedlocal's packages with these names then stay importable as `fedlocal.<name>`.
    """
    if not any(isinstance(finder, ShadowedPackageFinder) for finder in sys.meta_path):
        sys.meta_path.insert(0, ShadowedPackageFinder())


class ShadowedPackageFinder(MetaPathFinder):
    """Import finder for `strategies`, `partitions` and `conf`, which a user's modules may shadow.

    The user's module gets the plain name; the bundled package is always `fedlocal.<package>`.
    """

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """See `importlib.abc.MetaPathFinder`."""
        package, *submodules = name.split(".")
        user_spec = find_shadowing_module(package) if package in PACKAGES else None
        if user_spec is None or (submodules and PathFinder.find_spec(name, path)):
            return self._find_bundled_spec(name, package, submodules)
        if submodules:
            return _make_alias_spec(name, f"fedlocal.{name}")
        if isinstance(user_spec.loader, SourceFileLoader):
            user_spec.loader = ShadowingModuleLoader(user_spec.loader.name, user_spec.loader.path)
        return user_spec

    def _find_bundled_spec(
        self, name: str, package: str, submodules: list[str]
    ) -> ModuleSpec | None:
        """Return the spec of a bundled module imported as `fedlocal.<package>`, or None."""
        if package != "fedlocal" or not submodules or submodules[0] not in PACKAGES:
            return None
        if find_shadowing_module(submodules[0]) is None:
            return _make_alias_spec(name, ".".join(submodules))
        if len(submodules) > 1:
            # In the folder of the package, which the next finder searches.
            return None
        folder = INSTALL_ROOT / submodules[0]
        return spec_from_file_location(
            name, folder / "__init__.py", submodule_search_locations=[str(folder)]
        )


def _make_alias_spec(name: str, target: str) -> ModuleSpec | None:
    """Return a spec that imports the module `target` under `name`; None if it does not exist."""
    return ModuleSpec(name, ModuleAliasLoader(target)) if find_spec(target) else None


class ShadowingModuleLoader(SourceFileLoader):
    """Loader of a user's module that has the name of a fedlocal package, such as `strategies`.

    Attributes that the user's module lacks are looked up in fedlocal's package.
    """

    def exec_module(self, module: ModuleType) -> None:
        """See `importlib.abc.Loader`."""
        super().exec_module(module)
        # Python imports submodules only from a module that has `__path__`.
        defaults = {"__getattr__": partial(_get_bundled_attribute, module.__name__), "__path__": []}
        vars(module).update(defaults | vars(module))


def _get_bundled_attribute(package: str, name: str) -> Any:
    """Return an attribute of `fedlocal.<package>`; the `__getattr__` of a module that hides it."""
    bundled = import_module(f"fedlocal.{package}")
    if name.startswith("__") or not hasattr(bundled, name):
        raise AttributeError(f"module {package!r} has no attribute {name!r}", name=name)
    return getattr(bundled, name)


class ModuleAliasLoader(Loader):
    """Loader that makes an existing module importable under a second name."""

    def __init__(self, name: str) -> None:
        self._module = import_module(name)
        self._spec = self._module.__spec__

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        """See `importlib.abc.Loader`."""
        return self._module

    def exec_module(self, module: ModuleType) -> None:
        """See `importlib.abc.Loader`."""
        # The import system has overwritten `__spec__` with the spec of the alias.
        module.__spec__ = self._spec


def find_shadowing_module(name: str) -> ModuleSpec | None:
    """Return the import spec of a user's module that hides fedlocal's package `name`, or None.

    For example, a user's strategies.py on `sys.path` hides fedlocal's package `strategies`.
    """
    if name in sys.modules:
        spec = sys.modules[name].__spec__
    else:
        others = [entry for entry in sys.path if not _is_install_root(os.path.abspath(entry))]
        spec = PathFinder.find_spec(name, others)
    # A folder without code has no origin.
    if spec is None or spec.origin is None:
        return None
    # The usual case needs no access to the file system.
    if spec.origin == os.path.join(INSTALL_ROOT, name, "__init__.py"):
        return None
    file = Path(spec.origin).resolve()
    home = file.parents[1 if spec.submodule_search_locations else 0]
    # Another copy of fedlocal may be on the path.
    return None if home == INSTALL_ROOT or (home / "fedlocal/utils").is_dir() else spec


@cache  # a sweep asks for each of its runs
def _is_install_root(folder: str) -> bool:
    return Path(folder).resolve() == INSTALL_ROOT


def qualify_target(target: str) -> str:
    """Prefix a built-in `_target_` with `fedlocal.` if a user's module shadows its package.

    >>> qualify_target("strategies.fedavg")
    'strategies.fedavg'
    """
    package, _, name = target.partition(".")
    if package not in PACKAGES or find_shadowing_module(package) is None:
        return target
    is_bundled = hasattr(import_module(f"fedlocal.{package}"), name.partition(".")[0])
    return f"fedlocal.{target}" if is_bundled else target


def qualify_targets(config: Any) -> Any:
    """Return a config whose built-in `_target_` paths cannot resolve to a user's module.

    `config` consists of plain dicts and lists. If a user's module hides the package `strategies`,
    for example, each "strategies.fedavg" becomes "fedlocal.strategies.fedavg".
    """
    if isinstance(config, list):
        return [qualify_targets(each) for each in config]
    if not isinstance(config, dict):
        return config
    return {
        key: qualify_target(value) if key == "_target_" else qualify_targets(value)
        for key, value in config.items()
    }
