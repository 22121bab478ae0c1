"""Local SGD and its whole family, simulated and compared: K clients, H local steps."""

import sys
from types import ModuleType
from typing import TYPE_CHECKING, Any

from fedlocal._compat.import_hooks import forward_former_names
from fedlocal._compat.package_shadowing import find_own_packages
from fedlocal.utils.lazy_imports import lazy

if TYPE_CHECKING:
    from fedlocal.api import simulate
    from fedlocal.data.clients import Clients
    from fedlocal.report.trained import predict
    from fedlocal.rounds.callbacks import Callback
    from fedlocal.rounds.checkpoints.checkpoint import Checkpointing
    from fedlocal.rounds.clock import Clock
    from fedlocal.rounds.evaluations.scoring import Evaluate
    from fedlocal.rounds.extensions.base import Extension
    from fedlocal.rounds.extensions.deadline import Deadline
    from fedlocal.rounds.extensions.faults import DropOut
    from fedlocal.rounds.extensions.guard import Guard
    from fedlocal.rounds.goal import Goal
    from fedlocal.rounds.results.result import Result
    from fedlocal.slots.strategy import Strategy
    from fedlocal.utils.version import __version__

__all__ = [
    "Callback",
    "Checkpointing",
    "Clients",
    "Clock",
    "Deadline",
    "DropOut",
    "Evaluate",
    "Extension",
    "Goal",
    "Guard",
    "Result",
    "Strategy",
    "__version__",
    "predict",
    "simulate",
]

HOMES = {
    "Callback": "rounds.callbacks",
    "Checkpointing": "rounds.checkpoints.checkpoint",
    "Clients": "data.clients",
    "Clock": "rounds.clock",
    "Deadline": "rounds.extensions.deadline",
    "DropOut": "rounds.extensions.faults",
    "Evaluate": "rounds.evaluations.scoring",
    "Extension": "rounds.extensions.base",
    "Goal": "rounds.goal",
    "Guard": "rounds.extensions.guard",
    "Result": "rounds.results.result",
    "Strategy": "slots.strategy",
    "__version__": "utils.version",
    "predict": "report.trained",
    "simulate": "api",
}

__getattr__, __dir__ = lazy(__name__, HOMES)


class _Package(ModuleType):
    """Keeps `fedlocal.simulate` the function: the import of a module binds its name here."""

    def __setattr__(self, name: str, value: Any) -> None:
        if not (isinstance(value, ModuleType) and name in HOMES):
            super().__setattr__(name, value)


sys.modules[__name__].__class__ = _Package
forward_former_names()
find_own_packages()
