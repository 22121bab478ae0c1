"""Runs and sweeps of 0.7 keep the examples on which their clients train and are scored."""

import json
import shutil

import pytest

from fedlocal.utils.run_warnings import _log_first_occurrence
from tests.released.stored import end_of
from tests.released.stored_client_tests import KEYS
from tests.support.released import find_stored

pytestmark = pytest.mark.extended

WARNING = "began before 0.8, so a client may be scored on other examples"


@pytest.fixture
def ends(here):
    _log_first_occurrence.cache_clear()
    shutil.copytree(find_stored("f736fdd/client_tests"), here, dirs_exist_ok=True)
    return json.loads((here / "ends.json").read_text())


def test_all_jobs_of_a_sweep_hold_out_their_examples(here, cli, ends):
    pytest.importorskip("flwr_datasets")
    assert not (here / "sweep/2").exists()
    outcome = cli("resume=sweep")
    assert outcome.code == 0 and WARNING in outcome.out + outcome.err
    for job in ("sweep/1", "sweep/2"):
        assert end_of(here / job, KEYS) == pytest.approx(ends[job], rel=1e-10)
    assert "_former_client_tests_" not in (here / "sweep/summary.md").read_text()


def test_a_run_with_copies_keeps_its_test_examples_in_every_resume(here, cli, ends):
    outcome = cli("resume=copies", "checkpoint.keep=true")
    assert outcome.code == 0 and (outcome.out + outcome.err).count(WARNING) == 1
    assert end_of(here / "copies", KEYS) == pytest.approx(ends["copies"], rel=1e-10)
    assert cli("resume=copies", "rounds=17").code == 0
