"""Lazy imports of the public names of a package."""

import sys
from collections.abc import Callable, Mapping
from importlib import import_module
from pathlib import Path
from typing import Any


def create_lazy_exports(
    package: str, submodules: Mapping[str, str]
) -> tuple[Callable[[str], Any], Callable[[], list[str]]]:
    """Return the module-level `__getattr__` and `__dir__` for a package with lazy imports.

    A public name is imported only when it is first accessed, so commands that do not need torch
    start without importing it.

    Args:
        package: The package's `__name__`.
        submodules: Maps each public name to the submodule that defines it.
    """

    def import_attribute(name: str) -> Any:
        if name not in submodules:
            if name.islower() and _has_subpackage(package, name):
                return import_module(f"{package}.{name}")
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return getattr(import_module(f"{package}.{submodules[name]}"), name)

    def list_names() -> list[str]:
        return sorted({*vars(sys.modules[package]), *submodules})

    return import_attribute, list_names


def _has_subpackage(package: str, name: str) -> bool:
    """Return whether an imported package has a subpackage `name`, without importing the latter."""
    return Path(sys.modules[package].__path__[0], name, "__init__.py").is_file()
