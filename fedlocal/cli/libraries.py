"""Save the time that Python spends on the objects of libraries: in collections, and at the exit.

At the exit, Python first joins its threads and runs all handlers, as usual. Only finalizers are
skipped, and only without a user's module or an open file, whose finalizers may save data.
"""

import atexit
import ctypes
import gc
import os
import sys
import sysconfig
from contextlib import suppress
from importlib import import_module
from pathlib import Path

from fedlocal.utils.package_shadowing import INSTALL_ROOT
from fedlocal.utils.source_code import FEDLOCAL_PACKAGES


def import_libraries_and_freeze_gc() -> None:
    """Import torch and fedlocal's training code, and exempt them from garbage collection.

    These objects last as long as the process, and each full collection would visit all of them. If
    torch is imported already, the process may hold a user's objects, and is left alone.
    """
    if "torch" in sys.modules or not gc.isenabled():
        return
    gc.disable()
    try:
        import_module("fedlocal.builders.run")
        gc.freeze()
        # Extension modules report the objects that the last collection leaves.
        atexit.register(gc.unfreeze)
    finally:
        gc.enable()


def register_fast_exit() -> None:
    """Arrange to skip Python's slow teardown at exit, if the command has run no user code."""
    program = sys.modules["__main__"]
    path = Path(_get_module_file(program))
    # A script that calls `main` may choose another exit code.
    is_command = path.name == "fedlocal" or path == INSTALL_ROOT / "fedlocal" / "__main__.py"
    if not is_command or _has_user_modules():
        return
    import psutil

    flush_c_streams = ctypes.CDLL("ucrtbase" if sys.platform == "win32" else None).fflush

    def exit_early(*_: object) -> None:
        if not sys.is_finalizing():
            return
        gc.callbacks.remove(exit_early)
        # runpy replaces the caller's module only while the command runs.
        if sys.modules["__main__"] is not program:
            return
        with suppress(OSError, ValueError, psutil.Error):
            # Only Linux reports the mode.
            files = psutil.Process().open_files()
            if all(one.fd in (1, 2) or getattr(one, "mode", "") == "r" for one in files):
                for stream in filter(None, (sys.stdout, sys.stderr, sys.__stdout__)):
                    stream.flush()
                flush_c_streams(None)
                os._exit(0)

    # Python collects garbage after its exit handlers, and before it destroys any module.
    gc.callbacks.append(exit_early)


def _has_user_modules() -> bool:
    """Return whether any imported module lies outside fedlocal, the stdlib and site-packages."""
    installed = map(sysconfig.get_path, ("stdlib", "platstdlib", "purelib", "platlib", "scripts"))
    fedlocal_folders = (
        INSTALL_ROOT / name for name in (*FEDLOCAL_PACKAGES, "conf", "hydra_plugins")
    )
    folders = tuple(f"{folder}{os.sep}" for folder in (*installed, *fedlocal_folders))
    files = map(_get_module_file, [*sys.modules.values()])
    return any(os.path.isabs(file) and not file.startswith(folders) for file in files)


def _get_module_file(module: object) -> str:
    """Return a module's `__file__`; "" if it has none."""
    # A request for a missing attribute would import a lazy module.
    return str(getattr(module, "__dict__", {}).get("__file__") or "")
