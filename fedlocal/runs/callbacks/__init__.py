"""Callbacks, which are called at the start of a run, after each round and at its end."""

from fedlocal.runs.callbacks.base import (
    Callback,
    MetricsFile,
    OnRound,
    Snapshot,
    StopAtSignal,
    check_callbacks,
)

__all__ = ["Callback", "MetricsFile", "OnRound", "Snapshot", "StopAtSignal", "check_callbacks"]
