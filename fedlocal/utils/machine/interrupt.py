"""Defer SIGINT, SIGTERM and a scheduler's signals to the end of a round."""

import signal
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import FrameType

INTERRUPT_SIGNALS = (signal.SIGINT, signal.SIGTERM)
# A program that started the job may listen to these, as submitit does: some time before the end it
# puts the job into Slurm's queue again. Windows has neither.
SCHEDULER_SIGNALS = [
    getattr(signal, name) for name in ("SIGUSR1", "SIGUSR2") if hasattr(signal, name)
]
# Seconds from such a signal to the end of the job, unless they are stated; as for submitit_local.
WARNING_SECONDS = 30.0


class Interrupted(KeyboardInterrupt):
    """Raised when a signal stops a run between two rounds.

    Attributes:
        folder: Folder of the run; None if it has none.
        code: Exit code of the process, 128 plus the signal's number.
    """

    def __init__(self, message: str, folder: Path | None, number: int) -> None:
        super().__init__(message)
        self.folder = folder
        self.code = 128 + number


@contextmanager
def defer_signals(
    signals: Sequence[signal.Signals] = INTERRUPT_SIGNALS, warning_seconds: float = WARNING_SECONDS
) -> Iterator[list[int]]:
    """Record `signals` in the yielded list, so that the caller can finish its round first.

    A second one of `signals` raises KeyboardInterrupt immediately. SIGUSR1 and SIGUSR2, which job
    schedulers send `warning_seconds` before they end a job, are also deferred if they have a
    handler. They reach it when the context ends, or after half of that time; the round is then
    abandoned with KeyboardInterrupt.

    Threads other than the main one receive no signals, so nothing is deferred there.
    """
    received: list[int] = []
    timers = dict[int, threading.Timer]()
    expired = set[int]()

    def record_signal(number: int, frame: FrameType | None) -> None:
        if number in expired:
            del timers[number]
            expired.remove(number)
            scheduler_handlers[number](number, frame)
            raise KeyboardInterrupt
        received.append(number)
        if sum(each in signals for each in received) > 1:
            raise KeyboardInterrupt
        if number in scheduler_handlers and number not in timers:
            timers[number] = threading.Timer(warning_seconds / 2, repeat_signal, [number])
            timers[number].start()
        print(
            "fedlocal: stopping after this round; interrupt again to stop immediately",
            file=sys.stderr,
        )

    def repeat_signal(number: int) -> None:
        expired.add(number)
        signal.pthread_kill(main_thread, number)

    if threading.current_thread() is not threading.main_thread():
        yield received
        return
    main_thread = threading.get_ident()
    scheduler_handlers = {
        int(number): handler
        for number in SCHEDULER_SIGNALS
        if callable(handler := signal.getsignal(number))
    }
    previous_handlers = {
        number: signal.signal(number, record_signal) for number in (*signals, *scheduler_handlers)
    }
    try:
        yield received
    finally:
        for timer in [*timers.values()]:
            timer.cancel()
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)
        for number in timers.keys() - expired:
            signal.raise_signal(number)
