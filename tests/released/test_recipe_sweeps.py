"""The remaining jobs of a sweep of version 0.5 get the recipe of that version."""

import json
import shutil
from pathlib import Path

import pytest

from fedlocal.config.compose import compose
from fedlocal.utils.run_warnings import _log_first_occurrence
from tests.released.stored import end_of
from tests.released.stored_recipe_sweeps import KEYS, SWEEPS, write_inputs
from tests.support.released import find_stored

pytestmark = pytest.mark.extended


@pytest.fixture(autouse=True)
def ends(here):
    shutil.copytree(find_stored("409c62e/recipe_sweeps"), here, dirs_exist_ok=True)
    write_inputs(here)
    return json.loads((here / "ends.json").read_text())


@pytest.mark.parametrize("name", SWEEPS)
def test_a_job_that_had_not_started_ends_as_in_its_release(ends, cli, name):
    for _ in range(2):
        done = cli(f"resume={name}")
        assert done.code == 0 and "configuration has changed" not in done.out, done
        assert end_of(Path(name, "1"), KEYS) == pytest.approx(ends[name], rel=1e-10)
        shutil.rmtree(f"{name}/1")


def test_a_setting_that_an_edited_file_adds_is_named(cli):
    Path("mine").rename("edited")
    path = Path("edited/experiment/speedup.yaml")
    path.write_text(path.read_text().replace("_self_", "_self_, override /rate: cosine"))
    record = Path("speedup/multirun.yaml")
    # The tests cache each file by its path.
    record.write_text(record.read_text().replace("path: mine", "path: edited"))
    assert "(rate._target_: none -> fedlocal." in cli("resume=speedup").out


def test_a_new_run_says_how_to_get_the_recipes_value(caplog):
    _log_first_occurrence.cache_clear()
    line = "hydra.searchpath=[file://mine] experiment=decay"
    advice = "+per_strategy.feddyn.rate.factor=0.9995"
    assert compose(f"{line} strategy=feddyn {advice}").cfg.rate.factor == 0.9995
    assert compose(f"{line} strategy=fedavg").cfg.rate.factor == 0.5
    assert "rate.factor" not in caplog.text
    assert compose(f"{line} strategy=feddyn").cfg.rate.factor == 0.5
    assert f"give {advice}" in caplog.text
