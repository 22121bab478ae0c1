"""Callbacks, which are called at the start of a run, after each round and at its end."""

from fedlocal.runs.callbacks.base import Callback, Callbacks, OnRound, Snapshot, check_callbacks
from fedlocal.runs.callbacks.checkpoints import StopAtSignal
from fedlocal.runs.callbacks.progress_bar import MetricsFile

__all__ = [
    "Callback",
    "Callbacks",
    "MetricsFile",
    "OnRound",
    "Snapshot",
    "StopAtSignal",
    "check_callbacks",
]
