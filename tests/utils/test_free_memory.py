import platform
import subprocess
import sys

import pytest

from fedlocal.builders.run import build
from fedlocal.rounds import simulation
from fedlocal.utils.machine import memory
from tests.support.strategies_in_conf import composed

pytestmark = pytest.mark.extended

GB = 1 << 30


@pytest.mark.parametrize(
    ("line", "folder", "names"),
    [
        ("0::/job/step", "job", ("memory.max", "memory.current", "inactive_file")),
        (
            "4:memory:/on/the/host",
            "memory",
            ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file"),
        ),
    ],
)
def test_the_limit_of_a_container_counts(tmp_path, monkeypatch, line, folder, names):
    limit, usage, cache = names
    group = tmp_path / folder
    group.mkdir()
    (group / limit).write_text(f"{3 * GB}\n")
    (group / usage).write_text(f"{2 * GB + 5}\n")
    (group / "memory.stat").write_text(f"anon 7\n{cache} 5\n")
    own = tmp_path / "own"
    own.write_text(f"9:cpu:/\n{line}\n")
    monkeypatch.setattr(memory, "_CGROUP_ROOT", tmp_path)
    monkeypatch.setattr(memory, "_PROCESS_CGROUPS", own)
    assert memory.read_available_memory() == GB
    (group / limit).write_text("max\n" if folder == "job" else f"{1 << 62}\n")
    assert memory.read_available_memory() > GB


def test_ulimit_counts():
    resource = pytest.importorskip("resource")
    limits = resource.getrlimit(resource.RLIMIT_AS)
    taken = memory.psutil.Process().memory_info().vms
    resource.setrlimit(resource.RLIMIT_AS, (taken + GB, limits[1]))
    try:
        assert 0 < memory.read_available_memory() <= GB
    finally:
        resource.setrlimit(resource.RLIMIT_AS, limits)


KEPT = """
import resource, psutil
from fedlocal.utils.machine import memory

def faults():
    before = resource.getrusage(0).ru_minflt
    b"x" * (64 << 20)
    return resource.getrusage(0).ru_minflt - before

fresh = min(faults(), faults())
memory.retain_large_freed_blocks()
assert min(faults(), faults()) < fresh / 4
held = psutil.Process().memory_info().rss
memory.release_freed_memory()
assert psutil.Process().memory_info().rss < held - (60 << 20)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="settings of glibc")
def test_large_blocks_are_kept_until_they_are_returned():
    subprocess.run([sys.executable, "-c", KEPT], check=True)


@pytest.mark.parametrize(("free", "kept"), [(10**6, False), (10**12, True)])
def test_large_blocks_are_kept_only_with_memory_to_spare(monkeypatch, free, kept):
    calls = []
    monkeypatch.setattr(simulation, "LARGEST_BLOCK_BYTES", 1000)
    monkeypatch.setattr(simulation, "read_available_memory", lambda: free)
    monkeypatch.setattr(simulation, "retain_large_freed_blocks", lambda: calls.append(True))
    assert build(composed("device=cpu")).simulation.runner and any(calls) == kept
