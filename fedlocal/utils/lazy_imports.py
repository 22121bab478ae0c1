"""Lazy imports of the public names of a package."""

import sys
from collections.abc import Callable, Mapping
from importlib import import_module
from pathlib import Path
from typing import Any


def create_lazy_exports(
    package: str, homes: Mapping[str, str]
) -> tuple[Callable[[str], Any], Callable[[], list[str]]]:
    """Return a package's `__getattr__`, which imports a submodule at first use, and its `__dir__`.

    So commands that do not need torch start without importing it.

    Args:
        package: The package's `__name__`.
        homes: Submodule of each public name.
    """

    def import_attribute(name: str) -> Any:
        if name not in homes:
            if name.islower() and _has_subpackage(package, name):
                return import_module(f"{package}.{name}")
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return getattr(import_module(f"{package}.{homes[name]}"), name)

    def list_names() -> list[str]:
        return sorted({*vars(sys.modules[package]), *homes})

    return import_attribute, list_names


def _has_subpackage(package: str, name: str) -> bool:
    return Path(sys.modules[package].__path__[0], name, "__init__.py").is_file()
