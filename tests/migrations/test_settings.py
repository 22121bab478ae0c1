"""Stored settings come into the present form, and the steps change nothing that they are given."""

from copy import deepcopy
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name

import pytest

from fedlocal.migrations import FORMAT, names, upgrade
from fedlocal.utils.files.reading import FileRefused, read_toml

TOP_K = {"compressor": {"_target_": "fedlocal.compress.TopK"}}
COPIES = {"strategy": {"_target_": "strategies.ri_sgd"}, "batch_size": 8}


def upgrade_origin(version, config, overrides=(), stored_format=7):
    stored = {
        "format": stored_format,
        "overrides": [*overrides],
        "config": config,
        "versions": {"fedlocal": version},
    }
    before = deepcopy(stored)
    origin = upgrade("origin", stored, "origin.json")
    assert stored == before
    return origin


def test_a_later_format_is_refused_and_the_present_one_is_unchanged():
    config = {"clock": {"_target_": "fedlocal.rounds.clock.Clock"}}
    assert upgrade_origin("0.11.0", config, stored_format=FORMAT)["config"] == config
    with pytest.raises(FileRefused, match="written by a later version"):
        upgrade_origin("0.12.0", config, stored_format=FORMAT + 1)


def test_targets_get_their_public_names_and_retired_keys_are_dropped():
    config = {
        "clock": {"_target_": "fedlocal.clock.Clock", "law": {"_target_": "mine.Clock"}},
        "dataset": {"_target_": "fedlocal.data.npz", "reading": 3},
    }
    given = "dataset.reading=3", "+clock.law._target_=fedlocal.clock.Pareto", "+batch_order=epoch"
    origin = upgrade_origin("0.10.0", config, [*given, "experiment=legacy/fl_simulator_cifar10_v5"])
    assert origin["config"]["clock"] == config["clock"] | {"_target_": "fedlocal.Clock"}
    assert origin["config"]["dataset"] == {"_target_": "fedlocal.data.npz"}
    assert origin["overrides"] == [
        "+clock.law._target_=fedlocal.Pareto",
        "batch_order=epoch",
        "experiment=fl_simulator_cifar10",
    ]
    assert origin["superseded_rules"] == ["guesses"]


def test_a_users_own_dataset_keeps_its_argument_named_reading():
    config = {"dataset": {"_target_": "mine.load", "reading": 1}}
    origin = upgrade_origin("0.10.0", config, ["+dataset.reading=1"])
    assert origin["config"]["dataset"] == config["dataset"] | {"stream": False}
    assert origin["overrides"] == ["+dataset.reading=1"]


def test_a_users_target_in_a_built_in_option_loses_the_retired_key_of_that_option():
    config = {"dataset": {"_target_": "mine.load", "reading": 3}}
    origin = upgrade_origin("0.10.0", config, ["dataset=npz", "dataset._target_=mine.load"])
    assert origin["config"]["dataset"] == {"_target_": "mine.load", "stream": False}


@pytest.mark.parametrize(
    ("strategy", "compressor", "rules"),
    [
        ({}, "fedlocal.compress.TopK", ["drift_rate"]),
        ({"option": "I"}, "fedlocal.compress.TopK", []),
        ({}, "fedlocal.slots.compress.Cast", []),
        ({}, "mine.EightBits", []),
    ],
)
def test_a_finished_run_can_have_kept_the_drift_rate_only_if_it_is_damped_now(
    strategy, compressor, rules
):
    config = {
        "strategy": {"_target_": "strategies.scaffold"} | strategy,
        "uplink": {"compressor": {"_target_": compressor}},
    }
    stored = {"format": 7, "choices": {}, "config": config, "versions": {"fedlocal": "0.10.0"}}
    assert upgrade("summary", stored, "summary.json")["superseded_rules"] == rules


@pytest.mark.parametrize(("version", "rate"), [("0.8.0", 1.0), ("0.9.0", None)])
def test_a_setting_is_stated_only_for_the_releases_that_lacked_it(version, rate):
    origin = upgrade_origin(
        version, {"strategy": {"_target_": "strategies.vrl_sgd"}, "uplink": TOP_K}
    )
    assert origin["config"]["strategy"].get("drift_rate") == rate
    assert origin["superseded_rules"] == []


@pytest.mark.parametrize(
    ("version", "config", "rules"),
    [
        ("0.8.0", COPIES, ["batch_cap"]),
        ("0.8.0", COPIES | {"batch_size": 0}, []),
        ("0.8.0", {"redundancy": 0.5, "batch_size": 8}, []),
        ("0.9.0", COPIES | {"evaluate": {"clients": True}}, ["copied_tests"]),
        ("0.10.0", COPIES | {"evaluate": {"clients": True}}, []),
        (
            "0.10.0",
            {"strategy": {"_target_": "strategies.fedproto", "by_steps": True}},
            ["prototypes"],
        ),
        (
            "0.10.0",
            {"dataset": {"_target_": "fedlocal.data.npz", "reading": 1}},
            ["parser", "guesses"],
        ),
    ],
)
def test_the_rules_follow_from_the_release_and_the_settings(version, config, rules):
    assert upgrade_origin(version, config)["superseded_rules"] == rules


def test_a_sweeps_copy_of_an_option_gets_the_keys_that_its_runs_are_given():
    files = {"strategy/scaffold.yaml": "option: II\n", "strategy/vrl_sgd.yaml": "drift_rate: 1\n"}
    stored = upgrade("stored_conf", {"format": 7, "files": files}, "stored_conf.json")
    assert stored["files"] == files | {"strategy/scaffold.yaml": "option: II\ndrift_rate: null\n"}


def test_every_present_name_in_the_table_exists():
    table = read_toml(Path(names.__file__).with_suffix(".toml"))
    for package, members in table["packages"].items():
        assert {*members.split()} <= {*dir(import_module(package))}, package
    for present in table["targets"].values():
        assert callable(resolve_name(present)), present
