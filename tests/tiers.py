"""The first tier of tests, which `uv run pytest` runs. All other tests are marked `extended`.

The first tier has the oracles, the laws, the golden runs, the contracts and the tests marked
`smoke`, which run every command.
"""

from functools import cache
from itertools import product
from pathlib import Path

import pytest

# The marker expression in pyproject.toml.
DEFAULT = "not slow and not integration"
ONLY_FIRST_TIER = f"{DEFAULT} and not extended"
# The other two expressions in .ci/run.
ONLY_SECOND_TIER = "extended and not integration and not slow"
ONLY_INTEGRATION = "integration and not slow"
# Beginnings of paths, relative to the repository.
FIRST_TIER = (
    # Examples in docstrings and in the manual.
    "fedlocal/", "partitions/", "strategies/", "tests/docs/",
    # Oracles and laws of methods and their components.
    "tests/strategies/", "tests/oracles/", "tests/laws/", "tests/partitions/",
    "tests/slots/compress/", "tests/slots/inner/", "tests/slots/sampling/",
    "tests/slots/mixing/robust/", "tests/slots/mixing/test_batch_weights.py",
    "tests/methods/test_gallery.py", "tests/methods/test_interface.py", "tests/methods/test_law.py",
    # Oracles and laws of batches, optimizers, metrics, privacy, the clock and messages.
    "tests/config/test_client_optimizer.py", "tests/data/clients/test_batches.py",
    "tests/objective/test_accuracy.py", "tests/vectors/test_rng.py", "tests/vectors/test_trees.py",
    "tests/rounds/clock/test_clock.py", "tests/rounds/extensions/test_availability.py",
    "tests/rounds/extensions/test_deadline.py", "tests/rounds/extensions/test_diagnostics.py",
    "tests/rounds/messages/", "tests/rounds/privacy/test_accounting.py",
    "tests/rounds/test_ledger.py",
    # Golden runs, contracts, the architecture, and the API of earlier releases.
    "tests/golden/", "tests/contracts/", "tests/architecture/", "tests/harness/",
    "tests/slots/test_custom.py", "tests/slots/test_new_methods.py", "tests/slots/test_strategy.py",
    "tests/released/test_surface.py", "tests/released/test_programs.py",
)  # fmt: skip


def select_first_tier(config: pytest.Config) -> None:
    """Leave out the extended tests, unless the command selects tests by path, name or marker."""
    has_paths = config.args_source is pytest.Config.ArgsSource.ARGS
    if not has_paths and not config.option.keyword and config.option.markexpr == DEFAULT:
        config.option.markexpr = ONLY_FIRST_TIER


def is_left_out(path: Path, config: pytest.Config) -> bool:
    """Return whether only one tier or the integration tests run, and a file has none of them."""
    if path.suffix != ".py" or not path.is_relative_to(config.rootpath):
        return False
    is_listed = path.relative_to(config.rootpath).as_posix().startswith(FIRST_TIER)
    if config.option.markexpr == ONLY_FIRST_TIER:
        return path.match("test_*.py") and not is_listed and not _spells_mark(path, "smoke")
    if config.option.markexpr == ONLY_SECOND_TIER:
        return is_listed and not _spells_mark(path, "extended")
    return config.option.markexpr == ONLY_INTEGRATION and not _spells_mark(path, "integration")


@cache
def _spells_mark(path: Path, name: str) -> bool:
    return f"mark.{name}".encode() in path.read_bytes()


def check_marks(items: list[pytest.Item]) -> None:
    """Refuse a mark that `is_left_out` cannot see, because CI would never run its test."""
    for item, name in product(items, ("extended", "integration")):
        if item.get_closest_marker(name) and not _spells_mark(item.path, name):
            raise pytest.UsageError(f"{item.nodeid}: write pytest.mark.{name} in the test's file")


def mark_extended(items: list[pytest.Item]) -> None:
    """Mark the tests that are not in the first tier."""
    for item in items:
        # The second tier takes every test in a file that the first tier leaves out.
        is_smoke = item.get_closest_marker("smoke") and _spells_mark(item.path, "smoke")
        if not item.nodeid.startswith(FIRST_TIER) and not is_smoke:
            item.add_marker(pytest.mark.extended)
