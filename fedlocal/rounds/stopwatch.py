"""Measure how long some work takes, without making the host wait for a GPU."""

from time import perf_counter
from typing import Any

import torch

from fedlocal.utils.machine.device import read_synchronized_time
from fedlocal.vectors.transfers import has_streams


class Stopwatch:
    """Measures the time from its creation until the work that was queued before `stop` is done.

    A GPU with streams records an event at both ends. The host waits for other GPUs in `stop`.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._began = perf_counter()
        self._host_seconds = 0.0
        self._events = [self._record_event()] if has_streams(device) else []

    def stop(self) -> None:
        """End the measurement after the work that is queued now."""
        if self._events:
            self._events.append(self._record_event())
        now = perf_counter() if self._events else read_synchronized_time(self._device)
        self._host_seconds = now - self._began

    def read_seconds(self) -> float:
        """Return the measured time. The host must have waited for the device since `stop`."""
        if not self._events:
            return self._host_seconds
        start, end = self._events
        # The first event is late if the device was still busy when the host began.
        return max(self._host_seconds, start.elapsed_time(end) / 1000)

    def _record_event(self) -> Any:
        module = torch.get_device_module(self._device)
        event = module.Event(enable_timing=True)
        event.record(module.current_stream(self._device))
        return event
