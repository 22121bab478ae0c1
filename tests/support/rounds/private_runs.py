"""Interrupted private runs that a release stored, and their expected epsilon."""

import json
import shutil
from contextlib import chdir
from functools import cache
from typing import Any

import pytest

from tests.released.stored import PRIVATE_LENGTH, PRIVATE_RUNS, SIMULATE_PRIVATE
from tests.support.released import find_stored

dp = pytest.importorskip("dp_accounting")
STORED = find_stored("5e9bdec/folders/private")


@pytest.fixture
def resume(here, cli):
    """Resume one of the stored runs, and return its summary."""
    shutil.copytree(STORED, here, dirs_exist_ok=True)

    def resumed(name: str, *overrides: str) -> dict[str, Any]:
        with chdir(here):
            outcome = cli(f"resume={name}", *overrides)
        assert outcome.code == 0, outcome.err
        return json.loads((here / name / "summary.json").read_text())

    return resumed


@pytest.fixture
def simulate(resume, here):
    # A call continues only with a record, which that release did not store.
    shutil.rmtree(here / "python")
    shutil.copytree(find_stored("8fb1f4b/folders/private/python"), here / "python")
    space: dict[str, Any] = {}
    exec(SIMULATE_PRIVATE, space)
    return space["simulate"]


@cache
def is_epsilon_of(noise: float, releases: int, probability: float = 1.0) -> Any:
    event = dp.GaussianDpEvent(noise)
    event = event if probability == 1 else dp.PoissonSampledDpEvent(probability, event)
    accountant = dp.pld.PLDAccountant(value_discretization_interval=1e-3)
    return pytest.approx(accountant.compose(event, releases).get_epsilon(1e-5), rel=1e-4)


EARLY = f"{PRIVATE_LENGTH} {PRIVATE_RUNS['early']} hydra.run.dir=early".split()
