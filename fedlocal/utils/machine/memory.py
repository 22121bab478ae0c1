"""Query the free memory, and control how the allocator reuses and releases memory."""

import ctypes
import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from platform import libc_ver

import psutil

from fedlocal.utils.checks import list_causes

# glibc raises its mmap threshold to the largest freed block, up to 32 MiB: smaller blocks are no
# longer mapped separately, and up to twice that size of free memory is kept.
LARGEST_BLOCK_BYTES = 31 << 20
# Parameters of glibc's mallopt.
_TRIM_THRESHOLD = -1
_MMAP_THRESHOLD = -3
_MMAP_MAX = -4
_ARENA_MAX = -8
# Threads share one heap, and up to 2 GiB stay at its end.
_ONE_HEAP = {_TRIM_THRESHOLD: 2**31 - 1, _ARENA_MAX: 1}
# psutil raises RuntimeError on Windows if the performance counters are off.
_PROBE_ERRORS = (OSError, RuntimeError, psutil.Error)
# Containers and schedulers limit memory with cgroups. These are the process's cgroup list, the
# mount point, and the names of the limit, usage and cache entries in cgroup v2 and v1.
_PROCESS_CGROUPS = Path("/proc/self/cgroup")
_CGROUP_ROOT = Path("/sys/fs/cgroup")
_CGROUP_FILES = {
    "": ("memory.max", "memory.current", "inactive_file"),
    "memory": ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file"),
}

# glibc reads this variable when a process starts; versions before 2.35 ignore the setting.
_TUNABLES = "GLIBC_TUNABLES"
_HUGETLB = "glibc.malloc.hugetlb"


@cache  # glibc keeps the threshold, and later blocks of this size are filled with zeros
def retain_freed_memory() -> None:
    """Make glibc's malloc keep freed memory for reuse, for the rest of the process.

    Otherwise glibc returns the memory to the system after every training step, and the resulting
    page faults take up to a quarter of a small model's round. This function allocates and frees one
    block of 31 MiB, which raises glibc's adaptive thresholds. Other C libraries are not affected.
    """
    bytes(LARGEST_BLOCK_BYTES)


@cache
def retain_large_freed_blocks() -> None:
    """Make glibc's malloc keep even very large freed blocks (above 31 MiB) for reuse.

    Otherwise they go back to the system at once, and a round of a ResNet-18 spends a quarter of its
    time on page faults. `release_freed_memory` returns the kept memory to the system. Other C
    libraries are not affected.
    """
    _configure_malloc(_ONE_HEAP | {_MMAP_MAX: 0})


def keep_one_heap() -> None:
    """Make glibc's malloc use one heap for all threads, and keep freed blocks up to 31 MiB in it.

    One thread can then reuse what another has freed, which suits processes whose threads pass large
    messages in chunks. `release_freed_memory` returns the kept memory to the system.
    """
    _configure_malloc(_ONE_HEAP | {_MMAP_THRESHOLD: LARGEST_BLOCK_BYTES})


def _configure_malloc(settings: dict[int, int]) -> None:
    """Call glibc's `mallopt` with each parameter and value; do nothing with another C library."""
    if (glibc := _load_glibc()) is not None:
        for setting, value in settings.items():
            glibc.mallopt(setting, value)


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an error, or one of its causes, is a failed CPU or GPU allocation."""
    # PyTorch raises a plain RuntimeError on the CPU.
    on_cpu = "can't allocate memory", "DefaultCPUAllocator: not enough memory"
    words = "out of memory", "STATUS_ALLOC_FAILED", *on_cpu
    for cause in list_causes(error):
        # A ValueError is a refusal, whose text may mention memory.
        has_words = not isinstance(cause, ValueError) and any(word in str(cause) for word in words)
        if isinstance(cause, MemoryError) or has_words:
            return True
    return False


def release_freed_memory() -> None:
    """Release to the system the free heap memory that glibc keeps between used blocks.

    Takes a few milliseconds. Other C libraries have no such function.
    """
    if (glibc := _load_glibc()) is not None:
        glibc.malloc_trim(0)


def _load_glibc() -> ctypes.CDLL | None:
    """Return a ctypes handle of glibc, or None if the process uses another C library.

    The library is identified before it is loaded, because `CDLL(None)` fails on Windows.
    """
    return ctypes.CDLL(None) if libc_ver()[0] == "glibc" else None


def read_available_memory() -> int:
    """Return the bytes of RAM that this process can still allocate.

    This is the minimum of the machine's available memory and what is left under the container's
    (cgroup) limits and under `ulimit`. A limit that cannot be read is left out.
    """
    return _find_smallest(_read_free_ram(), _read_ulimit_headroom(), _read_cgroup_headroom())


def read_available_memory_with_swap() -> int:
    """Return the bytes that this process can still allocate in RAM and swap, within `ulimit`."""
    swap = 0
    with suppress(*_PROBE_ERRORS):
        swap = psutil.swap_memory().free
    return _find_smallest([read_available_memory() + swap], _read_ulimit_headroom())


def _find_smallest(*probes: Iterable[int]) -> int:
    """Return the fewest bytes that the probes yield, skipping those that fail."""
    free = [sys.maxsize]
    for probe in probes:
        with suppress(*_PROBE_ERRORS):
            free += probe
    return max(min(free), 0)


def _read_free_ram() -> Iterator[int]:
    yield psutil.virtual_memory().available


def _read_ulimit_headroom() -> Iterator[int]:
    """Yield the bytes left under each finite `ulimit` on address space or data size."""
    try:
        import resource
    except ImportError:  # Windows
        return
    used = psutil.Process().memory_info()
    for limit, used_bytes in (("RLIMIT_AS", used.vms), ("RLIMIT_DATA", getattr(used, "data", 0))):
        soft_limit, _ = resource.getrlimit(getattr(resource, limit))
        if soft_limit != resource.RLIM_INFINITY:
            yield soft_limit - used_bytes


def _read_cgroup_headroom() -> Iterator[int]:
    """Yield the bytes left under each cgroup memory limit; inactive file cache counts as free."""
    if not _PROCESS_CGROUPS.exists():
        return
    for line in _PROCESS_CGROUPS.read_text(encoding="utf-8").splitlines():
        _, controller, name = line.split(":", 2)
        if controller not in _CGROUP_FILES:
            continue
        limit_file, usage_file, cache_key = _CGROUP_FILES[controller]
        top = _CGROUP_ROOT / controller
        folder = top / name.lstrip("/")
        # Limits of ancestor cgroups apply too. In a container, the path may be the host's.
        for group in (folder, *folder.parents):
            if group.is_relative_to(top) and (group / limit_file).exists():
                limit_text = (group / limit_file).read_text(encoding="utf-8").strip()
                if limit_text != "max":
                    stat_text = (group / "memory.stat").read_text(encoding="utf-8")
                    stat = dict(map(str.split, stat_text.splitlines()))
                    usage_text = (group / usage_file).read_text(encoding="utf-8")
                    yield int(limit_text) - int(usage_text) + int(stat.get(cache_key, 0))


def build_huge_pages_env() -> dict[str, str]:
    """Return the environment entry that makes a child process's malloc use transparent huge pages.

    The entry extends the current `GLIBC_TUNABLES`. If the user has already set
    `glibc.malloc.hugetlb` there, the value stays unchanged.
    """
    tunables = os.environ.get(_TUNABLES, "")
    return {_TUNABLES: tunables if _HUGETLB in tunables else f"{tunables}:{_HUGETLB}=1".lstrip(":")}


def are_huge_pages_requested() -> bool:
    """Return whether `GLIBC_TUNABLES` asks this process's malloc to use transparent huge pages."""
    return f"{_HUGETLB}=1" in os.environ.get(_TUNABLES, "")
