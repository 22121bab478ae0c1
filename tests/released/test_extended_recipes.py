"""Runs of a user's files that extend a recipe of version 0.4 resume with that recipe."""

import json
import shutil
from pathlib import Path

import pytest

from fedlocal.report.groups import groups_of
from fedlocal.report.runs import read_run
from tests.cli.conftest import cli, here, summary  # noqa: F401 - fixtures
from tests.released.stored import ENDS, end_of
from tests.released.stored_extended_recipes import DATA, KEYS, RUNS, SWEEP, write_inputs


@pytest.fixture
def ends(here):  # noqa: F811
    """Copy the stored folders, and return the ends of uninterrupted runs by folder."""
    shutil.copytree(Path(__file__).parent / "5e9bdec/extended_recipes", here, dirs_exist_ok=True)
    write_inputs(here)
    return {
        name: end | {key: pytest.approx(end[key], rel=1e-10) for key in ENDS}
        for name, end in json.loads((here / "ends.json").read_text()).items()
    }


@pytest.mark.parametrize("name", RUNS)
def test_a_run_resumes_twice(ends, cli, name):  # noqa: F811
    command = *DATA, f"experiment={name}", "checkpoint.keep=true", f"hydra.run.dir={name}"
    for arguments in ((*command, "rounds=2"), (f"resume={name}", "rounds=3")):
        done = cli(*arguments)
        assert done.code == 0, done.err
    assert end_of(Path(name), KEYS) == ends[name]


def test_a_folder_of_options_may_be_a_flag(ends, cli):  # noqa: F811
    command = *DATA[1:], "experiment=other_model", "rounds=3", "hydra.run.dir=other_model"
    done = cli(*command, "--config-dir", "mine")
    assert done.code == 0, done.err
    assert end_of(Path("other_model"), KEYS) == ends["other_model"]


def test_a_sweep_resumes_and_its_new_jobs_use_the_same_recipe(ends, cli):  # noqa: F811
    for _ in range(2):
        done = cli("resume=sweep", "rounds=3")
        assert done.code == 0 and "other runs remain" not in done.out, done
        for name in ("sweep/0", "sweep/1"):
            assert end_of(Path(name), KEYS) == ends[name]
        shutil.rmtree("sweep/1")


def test_finished_and_new_jobs_of_a_sweep_form_one_group(ends, cli):  # noqa: F811
    swept = [one.replace("other_model", "other_model,indirect") for one in SWEEP]
    done = cli(*swept, "rounds=1", "checkpoint.keep=true", "hydra.sweep.dir=sweep")
    assert done.code == 0 and done.out.count("(finished before)") == 1, done
    runs = [
        read_run(path.parent, path.parent.name) for path in Path("sweep").glob("*/summary.json")
    ]
    assert (len(runs), len(groups_of(runs))) == (4, 2)


@pytest.mark.parametrize("name", RUNS)
def test_a_new_run_has_the_repaired_recipe_and_keeps_it(ends, cli, summary, name):  # noqa: F811
    summary(*DATA, f"experiment={name}", "model.frozen=[]", "rounds=1", "checkpoint.keep=true")
    assert cli("resume=run", "rounds=2").code == 0
    config = json.loads(Path("run/summary.json").read_text())["config"]
    assert config["dataset"]["normalize"] == "standard"
    assert ("variant" in config["model"]) == (name == "same_model")
