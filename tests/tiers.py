"""The first tier of tests, which `uv run pytest` runs. All other tests are marked `extended`.

The first tier has the oracles, the laws, the golden runs, the contracts and the tests marked
`smoke`, which run every command.
"""

from pathlib import Path

import pytest

# The marker expression in pyproject.toml.
DEFAULT = "not slow and not integration"
ONLY_FIRST_TIER = f"{DEFAULT} and not extended"
# Beginnings of paths, relative to the repository.
FIRST_TIER = (
    # Examples in docstrings and in the manual.
    "fedlocal/", "partitions/", "strategies/", "tests/docs/",
    # Oracles and laws of methods and their components.
    "tests/strategies/", "tests/oracles/", "tests/laws/", "tests/compress/", "tests/mixing/",
    "tests/selection/", "tests/partitions/", "tests/privacy/test_accounting.py",
    "tests/methods/test_gallery.py", "tests/methods/test_interface.py",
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
        config.option.markexpr = ONLY_FIRST_TIER


def is_left_out(path: Path, config: pytest.Config) -> bool:
    """Return whether only the first tier runs, and a file has none of its tests."""
    if config.option.markexpr != ONLY_FIRST_TIER or not path.match("test_*.py"):
        return False
    is_listed = path.relative_to(config.rootpath).as_posix().startswith(FIRST_TIER)
    return not is_listed and not _has_smoke_marks(path)


def _has_smoke_marks(path: Path) -> bool:
    return b"mark.smoke" in path.read_bytes()


def mark_extended(items: list[pytest.Item]) -> None:
    """Mark the tests that are not in the first tier."""
    for item in items:
        # The second tier takes every test in a file that the first tier leaves out.
        is_smoke = item.get_closest_marker("smoke") and _has_smoke_marks(item.path)
        if not item.nodeid.startswith(FIRST_TIER) and not is_smoke:
            item.add_marker(pytest.mark.extended)
