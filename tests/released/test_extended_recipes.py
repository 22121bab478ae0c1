"""Runs of a user's files that extend a recipe of version 0.4 resume with that recipe."""

import json
import shutil
from pathlib import Path
from zlib import crc32

import pytest
from safetensors.torch import save_file

from fedlocal import models
from fedlocal.config.compose import compose
from fedlocal.report.runs import read_run
from fedlocal.report.selection.groups import group_runs
from tests.released.stored import ENDS, end_of
from tests.released.stored_extended_recipes import DATA, KEYS, RUNS, SWEEP, write_inputs
from tests.support.released import find_stored

pytestmark = pytest.mark.extended


@pytest.fixture
def ends(here):
    """Copy the stored folders, and return the ends of uninterrupted runs by folder."""
    shutil.copytree(find_stored("5e9bdec/extended_recipes"), here, dirs_exist_ok=True)
    write_inputs(here)
    return {
        name: end | {key: pytest.approx(end[key], rel=1e-10) for key in ENDS}
        for name, end in json.loads((here / "ends.json").read_text()).items()
    }


@pytest.mark.parametrize("name", RUNS)
def test_a_run_resumes_twice(ends, cli, name):
    command = *DATA, f"experiment={name}", "checkpoint.keep=true", f"hydra.run.dir={name}"
    for arguments in ((*command, "rounds=2"), (f"resume={name}", "rounds=3")):
        done = cli(*arguments)
        assert done.code == 0, done.err
    assert end_of(Path(name), KEYS) == ends[name]


def test_a_folder_of_options_may_be_a_flag(ends, cli):
    command = *DATA[1:], "experiment=other_model", "rounds=3", "hydra.run.dir=other_model"
    done = cli(*command, "--config-dir", "mine")
    assert done.code == 0, done.err
    assert end_of(Path("other_model"), KEYS) == ends["other_model"]


def test_a_sweep_resumes_and_its_new_jobs_use_the_same_recipe(ends, cli):
    for _ in range(2):
        done = cli("resume=sweep", "rounds=3")
        assert done.code == 0 and "other runs remain" not in done.out, done
        for name in ("sweep/0", "sweep/1"):
            assert end_of(Path(name), KEYS) == ends[name]
        shutil.rmtree("sweep/1")


def test_finished_and_new_jobs_of_a_sweep_form_one_group(ends, cli):
    swept = [one.replace("other_model", "other_model,indirect") for one in SWEEP]
    done = cli(*swept, "rounds=1", "checkpoint.keep=true", "hydra.sweep.dir=sweep")
    assert done.code == 0 and done.out.count("(finished before)") == 1, done
    runs = [
        read_run(path.parent, path.parent.name) for path in Path("sweep").glob("*/summary.json")
    ]
    assert (len(runs), len(group_runs(runs))) == (4, 2)


@pytest.mark.parametrize("name", RUNS)
def test_a_new_run_has_the_repaired_recipe_and_keeps_it(ends, cli, summary, name):
    summary(*DATA, f"experiment={name}", "model.frozen=[]", "rounds=1", "checkpoint.keep=true")
    assert cli("resume=run", "rounds=2").code == 0
    config = json.loads(Path("run/summary.json").read_text())["config"]
    assert config["dataset"]["normalize"] == "standard"
    assert ("variant" in config["model"]) == (name == "same_model")


def write_experiment(recipe, model):
    text = f"# @package _global_\ndefaults: [{recipe}]\nK: 2\nparticipation: 1.0\nmodel: {model}\n"
    # The tests cache each file by its relative path.
    name = f"layers_{crc32(text.encode())}"
    Path(f"mine/experiment/{name}.yaml").write_text(text)
    return f"experiment={name}"


@pytest.mark.parametrize(
    ("recipe", "model", "target"),
    [
        ("pfl_cifar10", "{personal: ['9']}", "cnn"),
        ("pfl_cifar10", "{initial_weights: old.safetensors}", "cnn"),
        ("pfl_cifar10", "{personal: ['10'], frozen: ['0']}", "dropout_cnn"),
        ("fl_simulator_cifar10", "{frozen: ['3.conv1']}", "resnet18_gn"),
        ("fl_simulator_cifar10", "{frozen: [layer1]}", "torchvision"),
    ],
)
def test_named_layers_choose_the_network_that_has_them(ends, recipe, model, target):
    save_file(models.cnn((3, 8, 8), 2).state_dict(), "old.safetensors")
    cfg = compose(f"{DATA[0]} {write_experiment(recipe, model)}").cfg
    assert cfg.model._target_.rpartition(".")[2].startswith(target)


def test_a_file_with_layers_of_the_earlier_network_runs_and_resumes(ends, cli, caplog):
    given = (
        *DATA,
        write_experiment("pfl_cifar10", "{frozen: ['9']}"),
        "checkpoint.keep=true",
        "rounds=1",
    )
    done = cli(*given, "hydra.run.dir=run")
    assert done.code == 0 and "uses experiment=legacy/pfl_cifar10" in caplog.text, done
    assert cli("resume=run", "rounds=2").code == 0
    assert cli("-m", *given, "seed=0,1", "hydra.sweep.dir=seeds").code == 0
    assert cli("resume=seeds").out.count("(finished before)") == 2
