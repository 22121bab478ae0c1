"""Settings of the test suite: its tiers, one thread per process, and the draws of property tests.

The draws are the same in every run, so that a failure belongs to the change that is being tested.
`uv run pytest --hypothesis-profile search` draws others, ten times as many.
"""

import gc
import logging
import os
import sys
from contextlib import redirect_stderr, suppress
from pathlib import Path
from random import Random
from types import SimpleNamespace

os.environ.setdefault("OMP_NUM_THREADS", "1")
# The workers of xdist then read the sources and the manual as UTF-8, also on Windows.
if sys.platform == "win32":
    os.environ.setdefault("PYTHONUTF8", "1")

# Garbage collection takes a sixth of the time otherwise.
gc.set_threshold(50_000, 20, 20)
# The same for the processes that tests start.
os.environ["PYTHONPATH"] = os.pathsep.join(
    filter(None, [os.environ.get("PYTHONPATH"), str(Path(__file__).parent / "support/startup")])
)

import pytest
import torch
from hypothesis import settings

pytest.register_assert_rewrite("tests.support")
# The first has the fixtures `here`, `cli`, `summary`, `start` and `shell`, for every test.
pytest_plugins = ["tests.support.commands", "tests.support.devices", "tests.support.systems"]

from fedlocal.utils.run_warnings import pop_pre_run_warnings
from tests.support.choices import thin_cross_products
from tests.support.shortcuts.hydra_shortcuts import install_shortcuts
from tests.support.shortcuts.omegaconf_shortcuts import install_node_shortcuts
from tests.support.shortcuts.tried_once import try_once

# absl, which dp-accounting brings, keeps the stderr of its import and closes it when logging is
# configured. That must not be the one of pytest.
with suppress(ImportError), redirect_stderr(sys.__stderr__):
    import absl.logging  # noqa: F401

# Else pytest listens to this logger, and torch describes every tensor that it traces.
logging.Logger.manager.loggerDict.pop("torch.__trace")
# The suite runs on several processes, and tiny tensors gain nothing.
torch.set_num_threads(1)

settings.register_profile("fixed", max_examples=30, derandomize=True, database=None, deadline=None)
settings.register_profile("search", max_examples=300, deadline=None)
settings.load_profile("fixed")

BOTH_TIERS = "not slow and not integration"
# The default, which pyproject.toml sets.
FIRST_TIER = f"{BOTH_TIERS} and not extended"

install_shortcuts()
install_node_shortcuts()
try_once()


def pytest_configure(config: pytest.Config) -> None:
    """Run the second tier too if a path or `-k` selects the tests, and no `-m` is given."""
    has_paths = config.args_source is pytest.Config.ArgsSource.ARGS
    if (has_paths or config.option.keyword) and config.option.markexpr == FIRST_TIER:
        config.option.markexpr = BOTH_TIERS


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    thin_cross_products(items)


def pytest_collection_finish() -> None:
    """Keep the modules out of garbage collection."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True, scope="module")
def freeze_survivors() -> None:
    """Keep what earlier test files have imported and cached out of garbage collection."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def seed_privacy_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a test in this process draw the same series of distinct secret keys in every session."""
    if rng := sys.modules.get("fedlocal.vectors.rng"):
        monkeypatch.setattr(rng, "os", SimpleNamespace(urandom=Random(0).randbytes))


def pytest_runtest_setup() -> None:
    """Keep the warnings of one test out of the runs of the next."""
    pop_pre_run_warnings()


def pytest_unconfigure(config: pytest.Config) -> None:
    if hasattr(config, "workerinput"):
        gc.callbacks.append(exit_before_teardown)
    else:
        # Libraries report what is left at the end.
        gc.unfreeze()


def exit_before_teardown(*_: object) -> None:
    """End a worker after its exit handlers, since destroying its objects takes seconds."""
    if sys.is_finalizing():
        os._exit(0)
