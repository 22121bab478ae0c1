"""Keys that an option gained do not disturb a user's `_target_` in that option."""

import json

import pytest

from fedlocal._compat.added_keys import (
    PASSED_IF_ACCEPTED,
    PASSED_IF_REQUIRED,
    list_keys_added_to_option,
)
from fedlocal.config.compose import compose
from fedlocal.jobs.provenance import load_origin, save_origin
from tests.released.surface import conf_of
from tests.support.paths import ROOT
from tests.support.sweep_reports import no_sweep_report  # noqa: F401 - a fixture

pytestmark = pytest.mark.extended

MINE = """
from torch import nn

def small(input_shape, num_outputs):
    return nn.Sequential(nn.Flatten(), nn.Linear(64, num_outputs))

def padded(input_shape, num_outputs, padding=2):
    pad = nn.ZeroPad1d(int(padding))
    return nn.Sequential(nn.Flatten(), pad, nn.Linear(64 + 2 * padding, num_outputs))

def required(input_shape, num_outputs, padding):
    return padded(input_shape, num_outputs, padding)

def forwarding(input_shape, num_outputs, **options):
    return small(input_shape, num_outputs, **options)

def looking_up(input_shape, num_outputs, **options):
    return padded(input_shape, num_outputs, options["padding"])

def initialized(input_shape, num_outputs, init='he'): ...

def method(lr, period, nesterov=True): ...
"""
SHORT = "K=2", "H=1", "rounds=1"


@pytest.fixture(autouse=True)
def mine(here, monkeypatch):
    (here / "mine.py").write_text(MINE)
    monkeypatch.syspath_prepend(here)


def write_option(here, name, text):
    path = here / "options" / f"{name}.yaml"
    path.parent.mkdir(parents=True)
    path.write_text(text)
    return f"hydra.searchpath=[file://{here}/options] {name.replace('/', '=')}"


@pytest.mark.parametrize(
    ("given", "inputs"),
    [
        ("small", 64),
        ("forwarding", 64),
        ("padded", 68),
        ("padded +model.padding=3", 70),
        ("padded model.padding=true", 66),
        ("required", 66),
        ("looking_up", 66),
    ],
)
def test_a_target_gets_an_added_key_if_it_is_given_or_required(summary, given, inputs):
    found = summary(*SHORT, "model=cnn", *f"model._target_=mine.{given}".split())
    assert found["num_parameters"] == (inputs + 1) * 10


@pytest.mark.parametrize(
    "given",
    ["model.padding=true", "model={padding:false}", "+per_strategy.local_sgd.model.padding=1"],
)
def test_a_given_key_is_not_dropped(cli, given):
    refused = cli(*SHORT, "model=cnn", "model._target_=mine.small", given).refused
    assert "model has no setting padding" in refused


def test_files_replace_targets_and_give_keys(here):
    own = write_option(here, "model/tiny", "defaults: [cnn]\n_target_: mine.small\n")
    assert "padding" not in compose(own).cfg.model
    given = write_option(here, "experiment/e", "# @package _global_\nmodel: {padding: true}\n")
    assert compose(f"{given} model=tiny").cfg.model.padding is True


def test_another_default_of_the_target_is_named(caplog):
    compose("model=cnn model._target_=mine.small")
    assert not caplog.text
    compose("model=logistic model._target_=mine.initialized")
    assert "own default init='he'; for the default of the option, give model.init=zeros" in (
        caplog.text
    )


def test_a_key_that_earlier_releases_passed_is_still_passed():
    strategy = compose("strategy=scaffold strategy._target_=mine.method").cfg.strategy
    assert strategy.nesterov is False and "momentum" not in strategy
    # It was a key of the first release.
    assert "server_lr" in strategy


def test_the_option_keeps_its_keys_for_its_own_target():
    assert compose("model=cnn model._target_=fedlocal.models.cnn").cfg.model.padding is True


def test_every_added_key_is_listed():
    now, missing = conf_of(ROOT), set()
    for path in (ROOT / "tests/released").glob("*/surface.json"):
        for option, keys in json.loads(path.read_text())["conf"].items():
            listed = [
                list_keys_added_to_option(option, one)
                for one in (PASSED_IF_ACCEPTED, PASSED_IF_REQUIRED)
            ]
            # The run, and not the target, takes the seed of a partition.
            for key in now[option].keys() - {*keys, *listed[0], *listed[1], "partition.seed"}:
                group, _, name = key.rpartition(".")
                is_own = group.partition(".")[0] == option.partition("/")[0]
                if is_own and f"{group}._target_" in keys and not name.startswith("_"):
                    missing.add((option, key))
    assert not missing, "add these keys to PASSED_IF_REQUIRED in fedlocal/_compat/added_keys.py"


def test_a_stored_run_keeps_an_added_key_that_it_began_with(here, cli, summary):
    given = "K=2", "H=1", "model=cnn", "model._target_=mine.padded"
    expected = summary(*given, "model.padding=true", "rounds=2", name="whole")["params_sha256"]
    summary(*given, "model.padding=true", "rounds=1", "checkpoint.keep=true")
    # Release 0.5 passed the key without an override.
    origin = load_origin(here / "run")
    overrides = [one for one in origin.overrides if "padding" not in one]
    save_origin(here / "run", origin._replace(overrides=overrides))
    done = cli("resume=run", "rounds=2")
    assert done.code == 0, done.err
    assert json.loads((here / "run/summary.json").read_text())["params_sha256"] == expected


@pytest.mark.usefixtures("no_sweep_report")
def test_new_jobs_of_a_stored_sweep_keep_an_added_key(here, cli):
    given = "-m", *SHORT, "model=cnn", "model._target_=mine.padded", "hydra.sweep.dir=sweep"
    assert cli(*given, "seed=0", "model.padding=true").code == 0
    origin = load_origin(here / "sweep/0")
    overrides = [one for one in origin.overrides if "padding" not in one]
    versions = origin.versions | {"fedlocal": "0.5.0"}
    save_origin(here / "sweep/0", origin._replace(overrides=overrides, versions=versions))
    assert cli(*given, "seed=0,1").code == 0
    sizes = [json.loads(one.read_text())["num_parameters"] for one in here.glob("*/*/summary.json")]
    assert sizes == [670, 670]


def test_a_variable_of_a_file_may_have_the_name_deterministic(here, cli, summary):
    text = "# @package _global_\ndeterministic: 3\nH: ${deterministic}\n"
    given = write_option(here, "experiment/e", text).split()
    assert summary(*given, "K=2", "rounds=1", "checkpoint.keep=true")["local_steps"] == 3
    assert cli("resume=run", "rounds=2").code == 0
