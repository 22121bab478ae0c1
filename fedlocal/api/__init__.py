"""The Python API, which runs a simulation in this process."""

from fedlocal.api.preparation import prepare
from fedlocal.api.run import simulate

__all__ = ["prepare", "simulate"]
