"""Runs of version 0.6 on `Dataset`s keep their draws, or resume with a warning."""

import shutil

import pytest

from tests.released import stored_lazy_sets
from tests.released.stored_lazy_sets import SETS, train
from tests.support.released import find_stored

pytestmark = pytest.mark.extended

WARNINGS = {
    "method_drop_last": "may change after round 2",
    "method_loaded_random_test": "the seed did not fix the transforms",
    "fedavg_loaded": "the seed did not fix the transforms",
    "fedavg_stream_twins": "equal generators",
}


@pytest.fixture
def folder(tmp_path):
    return shutil.copytree(find_stored("78d0e80/lazy_sets"), tmp_path / "stored")


@pytest.mark.parametrize("name", SETS)
def test_a_stored_run_equals_a_new_one_or_warns_once(name, folder, tmp_path, caplog):
    resumed = [train(name, folder, rounds) for rounds in (3, 4)][-1]
    warned = [line for line in caplog.messages if "before 0.7" in line]
    assert [WARNINGS[name] in line for line in warned] == [True] * (name in WARNINGS)
    stored, new = (
        [row["test_loss"] for row in one.history] for one in (resumed, train(name, tmp_path, 4))
    )
    assert (stored == pytest.approx(new, abs=1e-14)) == (name not in WARNINGS)


@pytest.mark.parametrize("name", ["method_collated", "method_loaded", "fedavg_stream"])
def test_a_stored_run_refuses_other_data(name, folder, monkeypatch):
    monkeypatch.setattr(stored_lazy_sets, "Y", 1 - stored_lazy_sets.Y)
    with pytest.raises(ValueError, match="the data differs"):
        train(name, folder, 3)
