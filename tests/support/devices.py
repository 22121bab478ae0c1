"""A pytest plugin that keeps tests and their subprocesses off the machine's GPUs."""

import pytest

from fedlocal.utils.machine.device import AUTO_IS_CPU

# CUDA is hidden too, since Lightning, peft and `torch.random.fork_rng` look for it themselves.
# Windows would drop an empty value.
CPU_ONLY = {AUTO_IS_CPU: "1", "CUDA_VISIBLE_DEVICES": "-1"}
# These tests provide a driver, and `device=auto` must find it.
WITH_DRIVER = ("tests/gpu/mock_driver/", "tests/gpu/test_drivers.py")

_patch = pytest.MonkeyPatch()


def hide_gpus() -> None:
    for name, value in CPU_ONLY.items():
        _patch.setenv(name, value)


def pytest_collection() -> None:
    # With xdist only the workers collect, so each of them knows the original environment.
    hide_gpus()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item):
    """Restore the environment for a test that asks for a device, and for its fixtures."""
    if not (item.get_closest_marker("gpu") or item.nodeid.startswith(WITH_DRIVER)):
        return (yield)
    _patch.undo()
    try:
        return (yield)
    finally:
        hide_gpus()
