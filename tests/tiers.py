"""The first tier of tests, which `uv run pytest` runs. All other tests are marked `extended`.

The first tier has the oracles, the laws, the golden runs, the contracts and the tests marked
`smoke`, which run every command.
"""

import pytest

# The marker expression in pyproject.toml.
DEFAULT = "not slow and not integration"
# Beginnings of paths, relative to the repository.
FIRST_TIER = (
    # Examples in docstrings and in the manual.
    "fedlocal/", "partitions/", "strategies/", "tests/docs/",
    # Oracles and laws of methods and their components.
    "tests/strategies/", "tests/oracles/", "tests/laws/", "tests/compress/", "tests/mixing/",
    "tests/selection/", "tests/partitions/", "tests/privacy/test_accounting.py",
    # Oracles and laws of optimizers, schedules, metrics, the clock and messages.
    *(f"tests/core/test_{name}.py" for name in (
        "accuracy", "average", "client_optimizer", "clients", "clock", "deadline", "diagnostics",
        "inner", "lars", "ledger", "muon", "rates", "rng", "trees", "wire",
    )),
    # Golden runs, contracts, the architecture, and the API of earlier releases.
    "tests/test_", "tests/released/test_surface.py", "tests/released/test_programs.py",
)  # fmt: skip


def select_first_tier(config: pytest.Config) -> None:
    """Leave out the extended tests, unless the command selects tests by path, name or marker."""
    has_paths = config.args_source is pytest.Config.ArgsSource.ARGS
    if not has_paths and not config.option.keyword and config.option.markexpr == DEFAULT:
        config.option.markexpr += " and not extended"


def mark_extended(items: list[pytest.Item]) -> None:
    """Mark the tests that are not in the first tier."""
    for item in items:
        if not item.nodeid.startswith(FIRST_TIER) and not item.get_closest_marker("smoke"):
            item.add_marker(pytest.mark.extended)
