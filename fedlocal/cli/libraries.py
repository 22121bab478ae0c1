"""Import the libraries of a command without garbage collection."""

import atexit
import gc
import sys
from importlib import import_module


def import_libraries_and_freeze_gc() -> None:
    """Import torch and fedlocal's training code, and exempt them from garbage collection.

    These objects last as long as the process, and each full collection would visit all of them. If
    torch is imported already, the process may hold a user's objects, and is left alone.
    """
    if "torch" in sys.modules or not gc.isenabled():
        return
    gc.disable()
    try:
        import_module("fedlocal.config.build")
        gc.freeze()
        # Extension modules report the objects that the last collection leaves.
        atexit.register(gc.unfreeze)
    finally:
        gc.enable()
