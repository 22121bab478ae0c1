"""Runtimes, which execute the client round for every client of a cohort.

Members are imported on first use: Flower's processes import this package, and importing torch takes
seconds.
"""

from typing import TYPE_CHECKING

from fedlocal.utils.imports import create_lazy_exports

if TYPE_CHECKING:
    from fedlocal.rounds.interfaces import Runtime
    from fedlocal.runtime.distributed import Distributed
    from fedlocal.runtime.loop import Loop
    from fedlocal.runtime.vmapped import Vmapped

__all__ = ["Distributed", "Loop", "Vmapped", "resolve_runtime"]

RUNTIMES = {"vmapped": "Vmapped", "loop": "Loop", "distributed": "Distributed"}
HOMES = {"Distributed": "distributed", "Loop": "loop", "Vmapped": "vmapped"}


__getattr__, __dir__ = create_lazy_exports(__name__, HOMES)


def resolve_runtime(runtime: str | Runtime) -> Runtime:
    """Create the runtime "vmapped", "loop" or "distributed"; return an instance unchanged.

    A runtime determines how the clients' local training is executed.
    """
    if hasattr(runtime, "runner") and not isinstance(runtime, type):
        return runtime  # type: ignore[return-value]
    if not isinstance(runtime, str) or runtime not in RUNTIMES:
        hint = f"; write {runtime.__name__}()" if isinstance(runtime, type) else ""
        raise ValueError(f"runtime must be one of {', '.join(RUNTIMES)}, got {runtime!r}{hint}")
    return __getattr__(RUNTIMES[runtime])()
