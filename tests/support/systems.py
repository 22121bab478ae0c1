"""A pytest plugin that skips, with a reason, the tests that cannot run on Windows.

The table covers the first tier, and the files of any tier that Windows cannot import. Unlike a
marker, it also reaches doctests and single cases.
"""

import pytest

from fedlocal.utils.systems import is_windows

_PRIVATE_API = "tests/architecture/test_private_apis.py::test_it_has_not_moved"
_PROGRAM = "tests/released/test_programs.py::test_program"
# Beginnings of test ids, by the reason for skipping them.
NOT_ON_WINDOWS = {
    "files have no Unix modes": (
        "tests/flower/deploy/test_command.py::test_init_then_doctor_then_renew",
    ),
    "files are not sparse, so a large empty one fills the disk": (
        "tests/data/tables/files/test_frames.py::test_a_file_larger_than_the_free_memory",
        "tests/data/test_hostile_files.py::test_a_file_larger_than_the_memory",
    ),
    "spill is refused": (
        "tests/strategies/test_fedvarp.py::test_updates_in_files_give_the_same_bits",
    ),
    "a program cannot delete its open log or token file": (
        f"{_PROGRAM}[409c62e-commands]",
        f"{_PROGRAM}[5e9bdec-language_models]",
        f"{_PROGRAM}[5e9bdec-study]",
        f"{_PROGRAM}[f736fdd-images]",
    ),
    "Flower's engine does not run, and Ray may be missing": (
        f"{_PRIVATE_API}[`ray_bootstrap_config.yaml`",
        "tests/flower/deploy/allow/test_overrides.py::test_a_target_is_the_apps_own_definition[ray",
        "tests/flower/test_isolation.py",
    ),
    "torch has no HashStore": (
        f"{_PROGRAM}[20b5654-own_loop]",
        "tests/user_loop/test_mistakes.py",
        "tests/user_loop/test_strategies.py::test_the_other_strategies_are_refused",
        f"{_PRIVATE_API}[`torch.distributed.rendezvous`",
        f"{_PRIVATE_API}[`DistributedDataParallel._update_process_group`",
        f"{_PRIVATE_API}[`ProcessGroup._get_backend`",
    ),
    "there is no SIGKILL": (
        "tests/flower/client/test_worker.py",
        "tests/flower/shared/test_real_engine.py",
        "tests/flower/test_process_groups.py",
    ),
    "there is no fork": (
        "tests/flower/deploy/allow/test_launcher_memory.py::test_a_fork_leaves_young_garbage",
    ),
    "file names ignore case, and cannot end in a space": (
        "tests/data/loaders/test_names.py::test_imagefolder",
        "tests/data/loaders/vision/test_imagefolder.py::test_ambiguous_folders",
    ),
    "there are no pseudo-terminals": ("tests/runs/callbacks/test_progress_bar.py",),
}


def find_skip_reason(test_id: str) -> str | None:
    for reason, beginnings in NOT_ON_WINDOWS.items():
        if test_id.startswith(beginnings) and is_windows():
            return f"on Windows, {reason}"
    return None


def pytest_make_collect_report(collector: pytest.Collector) -> pytest.CollectReport | None:
    """Skip a listed file without importing it."""
    if reason := find_skip_reason(collector.nodeid):
        place = (str(collector.path), 1, reason)
        return pytest.CollectReport(collector.nodeid, "skipped", place, [])
    return None


def pytest_itemcollected(item: pytest.Item) -> None:
    if reason := find_skip_reason(item.nodeid):
        item.add_marker(pytest.mark.skip(reason=reason))
