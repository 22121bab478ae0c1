from contextlib import closing

import pytest

from tests.support.host_cuda.build import build_driver
from tests.support.host_cuda.worker import Worker


@pytest.fixture(scope="session")
def on_driver(tmp_path_factory):
    """`on_driver(function, *args)` calls a function in a process that has the device `cuda`."""
    environment = build_driver(tmp_path_factory.mktemp("driver"))
    with closing(Worker(environment, tmp_path_factory.mktemp("worker"))) as worker:
        yield worker.call
