"""Runs that differ in a superseded rule are never averaged or tuned together."""

import json
import shutil
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

import fedlocal
from fedlocal import read_runs
from fedlocal.migrations import upgrade
from fedlocal.migrations.rules import RULES
from fedlocal.report.report import ReportOptions, build_report
from fedlocal.report.runs import read_all_runs
from fedlocal.report.selection.groups import list_settings
from fedlocal.report.tabular.results import build_paper_tables
from fedlocal.report.tabular.table import to_markdown
from fedlocal.runs.record.record import load_record, save_record
from fedlocal.slots.compress import TopK
from strategies import vrl_sgd
from tests.support.released import find_stored
from tests.support.report.folders import amended, method_folder
from tests.support.report.tables import read_bold, read_numbers, read_texts, report

pytestmark = pytest.mark.extended

OLD = {"superseded_rules": ["drift_rate"]}


def add_run(folder, settings, accuracy=0.5, **summary):
    method, *overrides = settings.split()
    config = {"strategy": {"_target_": f"strategies.{method}"}}
    run = method_folder(folder, method, *overrides, accuracies=(accuracy,), config=config)
    amended(run, **summary)


@pytest.mark.parametrize("new_seed", [0, 1])
@pytest.mark.parametrize("name", ["", "name={}"])
def test_old_and_new_runs_are_labeled_rivals(tmp_path, new_seed, name):
    add_run(tmp_path, f"vrl_sgd seed=0 {name.format('V')}", 0.1, **OLD)
    add_run(tmp_path, f"vrl_sgd seed={new_seed} {name.format('V')}", 0.9)
    for seed in (0, 1):
        add_run(tmp_path, f"fedavg seed={seed} {name.format('F')}")
    found = report(tmp_path)
    assert [group.size for group in found.groups] == [1, 1, 2]
    table = build_paper_tables(found).results
    assert [*read_texts(table)["superseded_rules"]] == ["drift_rate", "none", "none"]
    assert [*read_texts(table)["test accuracy"]] == ["0.1 ‖", "0.9 ‖", "0.5"]
    assert [*read_bold(table)["test accuracy"]] == [False, True, False]
    assert f"nor tuned together (drift_rate: {RULES['drift_rate'].cause})" in to_markdown(table)
    old, new, _ = found.names.format_labels(list_settings(found.groups))
    assert old.endswith("rules = drift_rate") and new.endswith("rules = none")


@pytest.mark.parametrize("key", ["lr", "uplink.compressor.ratio"])
def test_tuning_never_crosses_rules(tmp_path, key):
    add_run(tmp_path, f"vrl_sgd {key}=0.5", 0.2, **OLD)
    add_run(tmp_path, f"vrl_sgd {key}=0.1", 0.9)
    found = report(tmp_path, best=[key], by="test_accuracy")
    assert [*read_numbers(found, "groups")["test_accuracy"]] == [
        0.2,
        0.9,
    ]


@pytest.mark.parametrize(("key", "code", "means"), [("lr", "b", [0.2, 0.9]), ("H", "a", [0.9])])
def test_tuning_keeps_an_earlier_schedule_apart(tmp_path, key, code, means):
    add_run(tmp_path, f"post_local_sgd {key}=1", 0.2, code_sha256="a", config={key: 1})
    config = {key: 2, "rate": {"by_steps": True}}
    add_run(tmp_path, f"post_local_sgd {key}=2", 0.9, code_sha256=code, config=config)
    found = report(tmp_path, best=[key], by="test_accuracy")
    assert [*read_numbers(found, "groups")["test_accuracy"]] == means


def test_an_ordinary_sweep_does_not_mention_the_rules(tmp_path):
    add_run(tmp_path, "fedavg")
    add_run(tmp_path, "vrl_sgd", **OLD)
    assert "superseded" not in to_markdown(build_paper_tables(report(tmp_path)).results)


@pytest.mark.parametrize("method", ["vrl_sgd", "scaffold"])
def test_unaffected_runs_pool_although_the_old_one_lacks_keys(tmp_path, method):
    strategy = {"_target_": f"strategies.{method}"}
    config = {"strategy": strategy, "partition": {"_target_": "partitions.iid"}}
    old = method_folder(tmp_path, method, "seed=0", config=config)
    amended(old, format=7, versions={"fedlocal": "0.8.0"})
    summary = json.loads((old / "summary.json").read_text())
    new = upgrade("summary", summary, old)["config"] | {"strategy": strategy | {"drift_rate": None}}
    method_folder(tmp_path, method, "seed=1", config=new)
    assert [group.size for group in report(tmp_path).groups] == [2]


@pytest.mark.parametrize(
    ("name", "rules"),
    [
        ("f736fdd/client_tests/sweep/0", ["named_tests", "none"]),
        ("ffc7e1d/folders/sweep/0", [None]),
    ],
)
def test_a_stored_run_pools_with_a_new_seed_unless_a_rule_concerns_it(cli, here, name, rules):
    shutil.copytree(find_stored(name).parents[1], here, dirs_exist_ok=True)
    overrides = json.loads((here / "sweep/0/origin.json").read_text())["overrides"]
    settings = [one for one in overrides if not one.startswith("seed=")]
    earlier = "batch_order=round", "strategy.weights=uniform"
    assert cli(*settings, "seed=1", *earlier, "hydra.run.dir=new").code == 0
    groups = build_report(read_runs([here / "sweep/0", here / "new"]), ReportOptions()).groups
    assert sorted(group.settings.get("superseded_rules") for group in groups) == rules


@pytest.mark.parametrize(
    ("name", "rules"),
    [
        ("20b5654/copied_tests/sweep/1", ["copied_tests"]),
        ("20b5654/folders/unfinished/compressed_drift", []),
        ("ffc7e1d/folders/unfinished/unequal_copies", ["batch_cap", "split"]),
        ("ffc7e1d/folders/interrupted", []),
    ],
)
def test_an_unfinished_run_has_the_rules_of_its_origin_and_record(name, rules):
    (run,), _ = read_all_runs([find_stored(name)])
    assert run.summary["superseded_rules"] == rules


def save_result(folder, seed):
    clients = [(torch.eye(2), torch.arange(2))] * 2
    strategy = vrl_sgd(0.1, 2, uplink=TopK(0.5))
    fedlocal.simulate(nn.Linear(2, 2), clients, strategy, 2, seed=seed, device="cpu").save(folder)


@pytest.mark.parametrize(
    ("changes", "rules"),
    [
        ({"version": "0.10.0"}, []),
        ({"version": "0.8.0"}, ["drift_rate"]),
        ({"version": "0.10.0", "superseded_rules": ["batch_cap", "drift_rate"]}, ["drift_rate"]),
    ],
)
def test_saved_results_have_the_rules_of_their_records(tmp_path, changes, rules):
    for seed in (0, 1):
        save_result(tmp_path / str(seed), seed)
    save_record(tmp_path / "0", replace(load_record(tmp_path / "0"), **changes))
    found = report(tmp_path)
    assert found.runs[0].summary["superseded_rules"] == rules
    assert len(found.groups) == 1 + bool(rules)


def test_a_saved_result_without_a_record_has_all_rules_of_its_format(tmp_path):
    save_result(tmp_path, 0)
    for name in ("record.json", "SHA256SUMS"):
        (tmp_path / name).unlink(missing_ok=True)
    assert read_runs([tmp_path])[0].summary["superseded_rules"] == []
    np.savez(tmp_path / "ledger.npz", **dict(np.load(tmp_path / "ledger.npz")) | {"format": 6})
    rules = read_runs([tmp_path])[0].summary["superseded_rules"]
    assert "scoring" in rules and "clock" not in rules
