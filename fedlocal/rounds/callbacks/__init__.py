"""Callbacks, which are called at the start of a run, after each round and at its end."""

from fedlocal.rounds.callbacks.base import Callback, Callbacks, OnRound, Snapshot, check_callbacks
from fedlocal.rounds.callbacks.checkpoints import Checkpoints, StopAtSignal
from fedlocal.rounds.callbacks.metrics_file import MetricsFile

__all__ = [
    "Callback",
    "Callbacks",
    "Checkpoints",
    "MetricsFile",
    "OnRound",
    "Snapshot",
    "StopAtSignal",
    "check_callbacks",
]
