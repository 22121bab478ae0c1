"""Find and digest the user's modules and those that they import, without running any of them."""

import os
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, resolve_name
from pathlib import Path

from fedlocal.runs.record.record import Edits, compare_common_keys, digest_text
from fedlocal.runs.record.syntax import (
    WILDCARD_SUFFIX,
    read_module_source,
)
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


def digest_user_source_files(
    import_paths: Iterable[str], user_packages: Collection[str]
) -> dict[str, str]:
    """Return the digest of each file of `find_user_modules`, by its path in its package."""
    digests = dict[str, str]()
    for module, file in find_user_modules(import_paths, user_packages).items():
        name = module.replace(".", "/") + ("/__init__.py" if file.stem == "__init__" else ".py")
        digests[name] = _combine_digests_if_edited(module, file, read_module_source(file).digest)
    return digests


def find_user_modules(
    import_paths: Iterable[str], user_packages: Collection[str], computed: Collection[str] = ()
) -> dict[str, Path]:
    """Return the file of each of the user's modules that importing these dotted paths may run.

    Args:
        import_paths: Dotted paths of modules, or of objects in modules.
        user_packages: Top-level packages that count as the user's code even if they are installed.
        computed: The modules for which an import may stand whose whole name is computed.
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
    for path in read_module_source(file).imports:
        with suppress(ImportError):
            yield path if path == WILDCARD_SUFFIX else resolve_name(path, package)


def list_file_edits(code: Mapping[str, str]) -> Edits:
    """Return the files among a record's `code` that have changed, without importing any."""
    files = (name.removesuffix(".py") for name in code if name.endswith(".py"))
    modules = {name.removesuffix("/__init__").replace("/", ".") for name in files}
    packages = {*map(get_top_level_package, modules)}
    return compare_common_keys(code, digest_user_source_files(modules, packages))


def _iter_user_submodules(package: str, user_packages: Collection[str]) -> Iterator[str]:
    """Yield the dotted names of all modules under `package`, if it is the user's code.

    `user_packages` names top-level packages that count as user code even if they are installed.
    """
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
    """Yield (module name, file) for each prefix of a dotted path that is a module of the user.

    `user_packages` names top-level packages that count as user code even if they are installed.
    """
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
    # A file system may ignore the case that distinguishes a class from its module.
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
