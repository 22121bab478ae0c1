"""Track the user's imported modules, and unload them so that each job imports them anew."""

import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from typing import Any

from fedlocal.runs.record.modules import find_user_modules
from fedlocal.utils.user_code import (
    get_module_file,
    get_top_level_package,
    is_core_library,
    is_fedlocal_module,
    is_user_file,
)

# The user's modules that configurations have imported.
_tracked = set[str]()
# The states in which the import of each top-level package left the generators that it changed.
_import_states = dict[str, dict[str, Any]]()
# The modules that the call of a data function has imported.
_imported_by_calls = set[str]()
# Unloaded modules that import the data's files. Each stays here until it has run again, in case it
# cannot.
_outdated = dict[str, ModuleType]()


@contextmanager
def track_imports(import_path: str, is_import: bool = True) -> Iterator[None]:
    """Record the user's modules that a block imports, so that later jobs can import them anew.

    Args:
        import_path: Dotted path of the module that the block imports, or of the function that it
            calls.
        is_import: True if the block imports `import_path`. Its changes to the global random
            generators are then recorded too, and an installed package that makes any counts as the
            user's.
    """
    # It imports torch, which help and completion do not need.
    from fedlocal.vectors.global_rng import get_changed_rng_states, get_global_rng_states

    root_package = get_top_level_package(import_path)
    loaded_before = {*sys.modules}
    rng_states = get_global_rng_states()
    yield
    changed = get_changed_rng_states(rng_states) if is_import else {}
    for name in sys.modules.keys() - loaded_before:
        _outdated.pop(name, None)
    if is_import:
        _import_states[root_package] = (
            _import_states.get(root_package, {}) if root_package in loaded_before else {}
        ) | changed
    files = {
        name: file
        for name in sys.modules.keys() - loaded_before
        if (file := _find_external_module_file(name))
    }
    # Compiled code cannot be loaded twice, and a package that was loaded before is the program's.
    compiled = _list_compiled_packages(files)
    untracked_packages = compiled | (loaded_before - {root_package} - _tracked)
    for name, file in files.items():
        package = get_top_level_package(name)
        if package not in untracked_packages and (
            is_user_file(file, user_packages=()) or (package == root_package and changed)
        ):
            _tracked.add(name)
            _imported_by_calls.update([] if is_import else [name])


def get_import_rng_states(import_path: str) -> dict[str, Any]:
    """Return the states of the generators that importing a dotted path's package has changed."""
    return _import_states.get(get_top_level_package(import_path), {})


def list_library_modules() -> set[str]:
    """Return the names of the loaded modules, except the user's that a job may reload."""
    return sys.modules.keys() - _tracked


def has_new_third_party_module(known: set[str]) -> bool:
    """Return whether a third-party module was loaded since `list_library_modules` gave `known`."""
    return any(map(_is_external_module, list_library_modules() - known))


def unload_user_modules(target: str) -> dict[str, ModuleType]:
    """Remove the user's modules from `sys.modules`, so that the next import runs them again.

    These are the modules that configurations have imported so far and, if it can be reloaded, the
    module that defines the dotted path `target`. Returns the removed modules by name.
    """
    target_module = target
    while target_module and target_module not in sys.modules:
        target_module = target_module.rpartition(".")[0]
    roots = {*_tracked, target_module} if _can_reload(target_module, target) else _tracked
    prefixes = tuple(f"{name}." for name in roots)
    names = [name for name in [*sys.modules] if f"{name}.".startswith(prefixes)]
    for name in [one for one in _outdated if f"{target}.".startswith(f"{one}.")]:
        # The data's own fallback also restores the random generators.
        del _outdated[name]
    return _unload_modules(names)


def forget_user_modules(kept_packages: Collection[str], known: Collection[str] = ()) -> list[str]:
    """Unload all Python files of the user's, also those that no configuration has imported.

    Args:
        kept_packages: Top-level packages that stay, since the program itself uses them.
            Packages with compiled code stay too, since that cannot be loaded twice.
        known: Modules that stay. They are examined only if their package has gained a module.

    Returns:
        The names of the unloaded modules.
    """
    grown = {get_top_level_package(name) for name in [*sys.modules] if name not in known}
    examined = [name for name in [*sys.modules] if get_top_level_package(name) in grown]
    files = {name: file for name in examined if (file := _find_external_module_file(name))}
    kept = {*kept_packages, *_list_compiled_packages(files)}
    own = {name for name, file in files.items() if is_user_file(file) and not is_core_library(name)}
    own = {name for name in own if get_top_level_package(name) not in kept}
    names = [name for name in files if name in own or name in _tracked]
    _tracked.clear()
    _import_states.clear()
    _imported_by_calls.clear()
    _outdated.clear()
    return [*_unload_modules(names)]


def restore_independent_modules(
    unloaded: Mapping[str, ModuleType], split_targets: Sequence[str]
) -> None:
    """After a new import of the data's module, put back the modules that need not run again.

    These are the modules that neither split the data nor import a module that does.

    Args:
        unloaded: The result of `unload_user_modules`.
        split_targets: Dotted paths of the functions that load and split the data.
    """
    packages = {*map(get_top_level_package, unloaded)}
    imported = {*_tracked, *unloaded} & sys.modules.keys()
    data = {*imported, *_imported_by_calls}
    data.update(find_user_modules([*imported, *split_targets], packages, unloaded))
    # A package precedes its modules.
    for name in sorted(unloaded.keys() - imported):
        if data.isdisjoint([name, *find_user_modules([name], packages, unloaded)]):
            restore_modules({name: unloaded[name]})
        else:
            _outdated[name] = unloaded[name]


def restore_outdated_modules(name: str) -> bool:
    """After a failed import, put back the earlier copies of a module and of those that it imports.

    Returns whether there were any.
    """
    files = find_user_modules([name], {*map(get_top_level_package, _outdated)}) if _outdated else {}
    earlier = {
        one: _outdated[one]
        for one in files.keys() & _outdated.keys() - sys.modules.keys()
        # Another working directory may have other files of these names.
        if _outdated[one].__file__ == str(files[one])
    }
    restore_modules(earlier)
    return bool(earlier)


def restore_modules(modules: Mapping[str, ModuleType]) -> None:
    """Put modules back into `sys.modules` and their parent packages, replacing reloaded ones."""
    for name, module in modules.items():
        if (present := sys.modules.get(name)) is not module:
            sys.modules[name] = module
            parent, _, child = name.rpartition(".")
            if parent in sys.modules and vars(sys.modules[parent]).get(child) is present:
                setattr(sys.modules[parent], child, module)


@contextmanager
def preserve_sys_modules() -> Iterator[None]:
    """Restore the entries of `sys.modules` that a block removes or reloads, when the block ends."""
    modules = dict(sys.modules)
    try:
        yield
    finally:
        restore_modules(modules)


@contextmanager
def working_directory_on_sys_path() -> Iterator[None]:
    """Append the working directory to `sys.path` for a block, unless it is there already.

    Modules imported through that entry are unloaded afterwards, since a later working directory may
    have other files of the same names.
    """
    folder = Path.cwd()
    if any(Path(entry).resolve() == folder for entry in sys.path):
        yield
        return
    known = {*sys.modules}
    sys.path.append(str(folder))
    try:
        yield
    finally:
        new = sys.modules.keys() - known
        local = set[str]()
        for name in (name for name in new if "." not in name):
            # A package has folders, and any other module has a file.
            members = getattr(sys.modules[name], "__dict__", {})
            places = members.get("__path__") or [members.get("__file__") or ""]
            if any(Path(place).parent == folder for place in places):
                local.add(name)
        sys.path.remove(str(folder))
        for name in new:
            if name.partition(".")[0] in local:
                del sys.modules[name]


def _unload_modules(names: list[str]) -> dict[str, ModuleType]:
    """Remove modules from `sys.modules` and their parent packages, and return them by name."""
    modules = {name: sys.modules.pop(name) for name in names}
    for name, module in modules.items():
        parent, _, child = name.rpartition(".")
        # Otherwise `from parent import child` would find the old module.
        if getattr(sys.modules.get(parent), "__dict__", {}).get(child) is module:
            delattr(sys.modules[parent], child)
    return modules


def _list_compiled_packages(files: Mapping[str, Path]) -> set[str]:
    """Return the top-level packages with compiled code, given the files of modules by name."""
    return {get_top_level_package(name) for name, file in files.items() if file.suffix != ".py"}


def _can_reload(name: str, target: str) -> bool:
    """Return whether the loaded module `name`, which holds the path `target`, is safe to reload.

    It must be a Python source file outside fedlocal and the standard library, and neither
    `__main__` nor in the middle of its import. A package qualifies only if it is the user's and
    exposes `target`.
    """
    file = _find_external_module_file(name)
    if file is None or file.suffix != ".py" or name == "__main__":
        return False
    module = sys.modules[name]
    if module.__spec__ is None or getattr(module.__spec__, "_initializing", False):
        return False
    if file.stem != "__init__":
        return True
    member = target.removeprefix(f"{name}.").partition(".")[0]
    return member in vars(module) and is_user_file(file, user_packages=())


def _find_external_module_file(module_name: str) -> Path | None:
    """Return a loaded module's file; None for modules of Python and of fedlocal."""
    if not _is_external_module(module_name):
        return None
    file = Path(vars(sys.modules[module_name])["__file__"])
    return None if is_fedlocal_module(module_name) else file


def _is_external_module(name: str) -> bool:
    """Return whether a loaded module has a file and is outside the stdlib and `fedlocal`."""
    package = get_top_level_package(name)
    if package in sys.stdlib_module_names or package == "fedlocal":
        return False
    return get_module_file(name) is not None
