from tests.support.gpu_fixtures import engine_in_process, gpu  # noqa: F401 - fixtures
