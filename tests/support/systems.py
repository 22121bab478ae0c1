"""A pytest plugin that skips, with a reason, the tests that cannot run on Windows.

The table covers the first tier, and the files of any tier that Windows cannot import. Unlike a
marker, it also reaches doctests and single cases.
"""

import pytest

from fedlocal.utils.machine.systems import is_windows

_PRIVATE_API = "tests/architecture/test_private_apis.py::test_it_has_not_moved"
_PROGRAM = "tests/released/test_programs.py::test_program"


def _list_ids(file, *names):
    return tuple(f"tests/{file}.py::test_{name}" for name in names)


# Beginnings of test ids, by the reason for skipping them.
NOT_ON_WINDOWS = {
    "a deployment is refused, since it needs Unix modes, sockets and process groups": (
        *_list_ids("flower/deploy/test_command", "init_then_doctor", "sites_have_names"),
        *_list_ids("flower/deploy/test_command", "a_deployment_on_one", "superlink_prints"),
        *_list_ids("flower/deploy/test_command", "flags_go_before", "what_is_supervised"),
        *_list_ids("flower/deploy/test_command", "a_superlink_without_nodes"),
        *_list_ids("flower/deploy/allow/test_rules", "the_launcher_gets", "the_default_app_keeps"),
        "tests/flower/deploy/test_doctor.py",
        "tests/flower/deploy/test_superlink_and_supernode.py",
    ),
    "a mapped file cannot change, and a file has no time of its last change of status": _list_ids(
        "data/windows/test_lazy_windows",
        "a_file_is_scanned_again",
        "a_file_that_is_overwritten_in_use",
        "a_file_that_is_replaced_or_deleted",
    ),
    "there are no named pipes in folders, and a symbolic link needs a privilege": _list_ids(
        "data/test_hostile_files",
        "what_would_hang_or_fill_the_memory_is_named[pipe",
        "what_would_hang_or_fill_the_memory_is_named[links",
        "a_pipe_",
    ),
    "NumPy has no float with more than 64 bits": _list_ids(
        "data/loaders/test_libsvm_and_npz", "npz_ambiguous_or_lossy[changes8-"
    ),
    "the C++ library gives an unsorted top-k another order, and so QSGD other draws": _list_ids(
        "golden/test_golden", "golden[qsparse_local_sgd]"
    ),
    "files are not sparse, so a large empty one fills the disk": (
        "tests/data/tables/files/test_frames.py::test_a_file_larger_than_the_free_memory",
        "tests/data/test_hostile_files.py::test_a_file_larger_than_the_memory",
    ),
    "spill is refused": (
        "tests/strategies/test_fedvarp.py::test_updates_in_files_give_the_same_bits",
    ),
    "Flower's engine does not run, and Ray may be missing": (
        f"{_PRIVATE_API}[`ray_bootstrap_config.yaml`",
        "tests/flower/deploy/allow/test_overrides.py::test_a_target_is_the_apps_own_definition[ray",
        "tests/flower/engine/test_engine.py::test_a_superlink_that_does_not_start",
        "tests/flower/host/test_isolation.py",
    ),
    "torch has no HashStore": (
        f"{_PROGRAM}[4d47457-own_loop]",
        "tests/user_loop/test_mistakes.py",
        "tests/user_loop/test_strategies.py::test_the_other_strategies_are_refused",
        f"{_PRIVATE_API}[`torch.distributed.rendezvous`",
        f"{_PRIVATE_API}[`DistributedDataParallel._update_process_group`",
        f"{_PRIVATE_API}[`ProcessGroup._get_backend`",
    ),
    "there is no SIGKILL": (
        "tests/flower/node/test_worker.py",
        "tests/flower/shared/test_real_engine.py",
        "tests/flower/host/test_process_groups.py",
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
