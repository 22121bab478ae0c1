from tests.cli.conftest import cli, here, summary  # noqa: F401 - fixtures
