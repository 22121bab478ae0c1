from tests.support.gpu_fixtures import gpu  # noqa: F401 - a fixture
