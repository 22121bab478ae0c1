"""Free the memory of old messages in Flower's long-lived processes.

Messages stay in reference cycles until Python's next full garbage collection. Python schedules that
by the number of objects and not by their size, so dozens of models pile up between two collections.
"""

import gc
from threading import Thread
from time import sleep, thread_time

import psutil

from fedlocal.utils.memory import return_freed, use_one_heap

# Growth of the process that causes a collection.
GROWTH_BYTES = 1 << 20
# Largest fraction of the time that collections may take.
TIME_SHARE = 0.03


def keep_freeing_messages() -> None:
    """Collect garbage whenever this process has grown, for as long as it lives."""
    use_one_heap()
    Thread(target=_collect_when_grown, daemon=True).start()


def _collect_when_grown() -> None:
    process, lowest = psutil.Process(), 0
    while True:
        sleep(1)
        if (size := process.memory_info().rss) <= lowest + GROWTH_BYTES:
            lowest = min(lowest, size)
            continue
        began = thread_time()
        gc.collect()
        return_freed()
        lowest = process.memory_info().rss
        sleep((thread_time() - began) / TIME_SHARE)
