"""Full disks and removed folders end a run in one line; where there is room again it goes on."""

import ctypes
import os
import shutil
from functools import partial
from pathlib import Path

import pytest

from tests.support.forks import SHORT, Ended, at_change, fedlocal, results, run, warm

pytestmark = pytest.mark.integration

# Flags of Linux: linux/sched.h, linux/mount.h.
CLONE_NEWNS, CLONE_NEWUSER, MS_REMOUNT = 0x20000, 0x10000000, 32


def refused(ended: Ended) -> bool:
    """Whether a command ended with one line for the user."""
    return ended.code == 2 and ended.err.count("\n") == 1


def mount(place: Path, size: int, flags: int = 0) -> None:
    """Mount a disk of so many bytes, which this process and its forks see alone."""
    library = ctypes.CDLL(None, use_errno=True)
    if library.mount(b"tmpfs", bytes(place), b"tmpfs", flags, f"size={size}".encode()):
        raise OSError(ctypes.get_errno(), "mount")


def own_mounts() -> None:
    """Let this process mount disks, whoever runs it."""
    user, group = os.getuid(), os.getgid()
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWUSER | CLONE_NEWNS):
        raise OSError(ctypes.get_errno(), "unshare")
    Path("/proc/self/setgroups").write_text("deny")
    Path("/proc/self/uid_map").write_text(f"{user} {user} 1")
    Path("/proc/self/gid_map").write_text(f"{group} {group} 1")


def fill(disk: Path, size: int, whole: Path) -> None:
    """Run on a disk that fills up, and again when it has room."""
    own_mounts()
    mount(disk, size)
    command = (fedlocal, *SHORT, f"hydra.run.dir={disk}/run")
    full = run(*command)
    assert refused(full) and "No space left on device" in full.err, full
    mount(disk, 1 << 24, MS_REMOUNT)
    again = run(*command)
    assert again.code == 0, again
    assert results(disk / "run") == results(whole)


@pytest.mark.slow
@pytest.mark.parametrize("pages", range(1, 21))
def test_a_run_on_a_full_disk_goes_on_when_there_is_room(tmp_path, tmp_path_factory, pages):
    whole = warm(tmp_path_factory.getbasetemp())
    if run(own_mounts).code:
        pytest.skip("this system lets its users mount no disks")
    ended = run(partial(fill, tmp_path, pages * 4096, whole))
    assert ended.code == 0, ended.err


def remove(folder: Path) -> None:
    """Remove a folder, and leave a sign of it."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.with_name("removed").touch()


@pytest.mark.slow
@pytest.mark.parametrize("change", range(10, 560, 33))
def test_a_folder_removed_during_a_run(tmp_path, tmp_path_factory, change):
    whole, folder = warm(tmp_path_factory.getbasetemp()), tmp_path / "run"
    command = (fedlocal, *SHORT, f"hydra.run.dir={folder}")
    ended = run(*command, first=partial(at_change, change, partial(remove, folder)))
    assert folder.with_name("removed").exists(), f"the run makes fewer than {change} changes"
    if ended.code:
        assert refused(ended) and "it has been removed" in ended.err, ended
        assert run(*command).code == 0
    # Hydra makes the folder again where it has just begun.
    assert ended.code or change < 50
    assert results(folder) == results(whole)
