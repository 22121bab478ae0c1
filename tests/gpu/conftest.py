import pytest

from tests import fake_cuda
from tests.cli.conftest import cli, here, summary  # noqa: F401 - fixtures


@pytest.fixture
def gpu():
    """The stand-in for a CUDA device, named `gpu`, with its counters."""
    with fake_cuda.present() as device:
        yield device
