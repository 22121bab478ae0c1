from tests.cli.conftest import cli, here, summary  # noqa: F401 - fixtures
from tests.gpu.conftest import gpu  # noqa: F401 - a fixture
