"""Free the memory of old messages in Flower's long-lived processes.

Messages stay in reference cycles until Python's next full garbage collection. Python schedules that
by the number of objects and not by their size, so dozens of models pile up between two collections.
"""

import gc
from threading import Thread
from time import monotonic, process_time, sleep, thread_time

import psutil

from fedlocal.utils.machine.memory import keep_one_heap, release_freed_memory

# Growth of the process that causes a collection.
GROWTH_BYTES = 1 << 20
# Largest fraction of the time that collections may take.
TIME_SHARE = 0.03
# Seconds between two releases of free memory, in a process that reuses it.
_REUSE_SECONDS = 60.0
# New objects after which Python collects by itself. By default it would do so in every request.
_YOUNG_OBJECTS = 20_000


def start_garbage_collector_thread(reuse: bool = False) -> None:
    """Start a background thread that runs `gc.collect` often, to free old Flower messages.

    A collection is due when the process's memory has grown or enough CPU time has passed. Call this
    after the imports, because all existing objects are excluded from later collections.

    Args:
        reuse: Whether to return freed memory to the system at most once a minute, so that the next
            messages can reuse it without the cost of fresh pages.
    """
    keep_one_heap()
    gc.freeze()
    gc.set_threshold(_YOUNG_OBJECTS)
    Thread(target=_collect_garbage_forever, args=(_REUSE_SECONDS * reuse,), daemon=True).start()


def _collect_garbage_forever(release_interval: float) -> None:
    """Collect garbage forever; return memory to the system at most once per `release_interval`."""
    process = psutil.Process()
    lowest_rss = 0
    due_cpu_time = 0.0
    released_at = monotonic()
    while True:
        sleep(0.5)
        size = process.memory_info().rss
        # Garbage in reused memory does not grow the process, so CPU time is a trigger too.
        if size > lowest_rss + GROWTH_BYTES or process_time() > due_cpu_time:
            began = thread_time()
            gc.collect()
            pause = (thread_time() - began) / TIME_SHARE
            if monotonic() - released_at >= release_interval:
                release_freed_memory()
                released_at = monotonic()
            lowest_rss = process.memory_info().rss
            due_cpu_time = process_time() + pause
            sleep(pause)
        else:
            lowest_rss = min(lowest_rss, size)
