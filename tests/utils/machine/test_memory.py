import subprocess
import sys

import pytest

from fedlocal.utils.machine.memory import is_out_of_memory

# 32 MiB that are taken and given back, of which the system sees what is mapped anew each time.
TURNS = """
import resource
from fedlocal.utils.machine.memory import retain_freed_memory
retain_freed_memory()
for turn in range(60):
    if turn == 10:
        before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    blocks = [b"1" * (4 << 20) for _ in range(8)]
    del blocks
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


@pytest.mark.extended
@pytest.mark.skipif(sys.platform != "linux", reason="only glibc gives memory back at once")
def test_freed_memory_is_taken_again_without_page_faults():
    run = [sys.executable, "-c", TURNS]
    faults = int(subprocess.run(run, capture_output=True, check=True, text=True).stdout)
    # 50 turns of 8,192 pages; without retain_freed_memory() nearly each is mapped anew.
    assert faults < 50_000


# Small blocks, of which one in a hundred stays in use.
PIECES = """
from fedlocal.utils.machine.memory import release_freed_memory
def pages():
    return int(open("/proc/self/statm").read().split()[1])
blocks = [bytes(1000) for _ in range(200_000)]
kept = blocks[::100]
del blocks
before = pages()
release_freed_memory()
print(before - pages())
"""


@pytest.mark.extended
@pytest.mark.skipif(sys.platform != "linux", reason="only glibc keeps memory between blocks")
def test_memory_between_blocks_in_use_is_returned():
    run = [sys.executable, "-c", PIECES]
    returned = int(subprocess.run(run, capture_output=True, check=True, text=True).stdout)
    # 200 MB were taken, in pages of 4 kB.
    assert returned > 30_000


def test_a_failed_allocation_is_found_behind_the_error_of_its_caller():
    error = RuntimeError("Error in call to target")
    assert not is_out_of_memory(error)
    error.__cause__ = MemoryError()
    assert is_out_of_memory(error)


def test_a_refusal_that_mentions_memory_is_no_failed_allocation():
    assert is_out_of_memory(RuntimeError("CUDA out of memory"))
    assert not is_out_of_memory(ValueError("this batch would run out of memory"))
