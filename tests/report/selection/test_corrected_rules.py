"""Runs from before and after a corrected default are never averaged or tuned together."""

import pytest

from fedlocal.report.tabular.for_paper import build_paper_tables
from tests.support.report.folders import amended, method_folder
from tests.support.report.html_tables import report

pytestmark = pytest.mark.extended

NEW = {"corrected_rules": ["drift_rate"]}


def add_run(folder, settings, accuracy=0.5, **summary):
    method, *overrides = settings.split()
    config = {"strategy": {"_target_": f"strategies.{method}"}}
    run = method_folder(folder, method, *overrides, accuracies=(accuracy,), config=config)
    amended(run, **summary)


@pytest.mark.parametrize("new_seed", [0, 1])
@pytest.mark.parametrize("name", ["", "name={}"])
def test_old_and_new_runs_are_labeled_rivals(tmp_path, new_seed, name):
    add_run(tmp_path, f"vrl_sgd seed=0 {name.format('V')}", 0.1)
    add_run(tmp_path, f"vrl_sgd seed={new_seed} {name.format('V')}", 0.9, **NEW)
    for seed in (0, 1):
        add_run(tmp_path, f"fedavg seed={seed} {name.format('F')}")
    found = report(tmp_path)
    assert [group.size for group in found.groups] == [1, 1, 2]
    table = build_paper_tables(found).results
    assert [*table.texts["corrected_rules"]] == ["none", "drift_rate", "none"]
    assert [*table.texts["test accuracy"]] == ["0.1", "0.9", "0.5"]
    assert [*table.is_bold["test accuracy"]] == [False, True, False]
    assert "neither averaged nor tuned together" in table.to_markdown()
    old, new, _ = found.figure_options.names.relabel_groups(found.groups)
    assert old.label.endswith("rules = none") and new.label.endswith("rules = drift_rate")


@pytest.mark.parametrize(
    ("key", "code", "means"),
    [
        ("lr", "a", [0.2, 0.9]),
        ("uplink.compressor.ratio", "b", [0.2, 0.9]),
        ("uplink.compressor.ratio", "a", [0.9]),
    ],
)
def test_tuning_crosses_only_rules_that_follow_from_its_key(tmp_path, key, code, means):
    add_run(tmp_path, f"vrl_sgd {key}=0.5", 0.2, code_sha256="a")
    add_run(tmp_path, f"vrl_sgd {key}=0.1", 0.9, code_sha256=code, **NEW)
    found = report(tmp_path, best=[key], by="test_accuracy")
    assert [*found.group_table["test_accuracy"]] == means


@pytest.mark.parametrize(("key", "code", "means"), [("lr", "b", [0.2, 0.9]), ("H", "a", [0.9])])
def test_tuning_keeps_an_earlier_schedule_apart(tmp_path, key, code, means):
    add_run(tmp_path, f"post_local_sgd {key}=1", 0.2, code_sha256="a", config={key: 1})
    config = {key: 2, "rate": {"by_steps": True}}
    add_run(tmp_path, f"post_local_sgd {key}=2", 0.9, code_sha256=code, config=config)
    found = report(tmp_path, best=[key], by="test_accuracy")
    assert [*found.group_table["test_accuracy"]] == means


def test_an_ordinary_sweep_does_not_mention_the_rules(tmp_path):
    add_run(tmp_path, "fedavg")
    add_run(tmp_path, "vrl_sgd", **NEW)
    assert "corrected" not in build_paper_tables(report(tmp_path)).results.to_markdown()


@pytest.mark.parametrize("method", ["vrl_sgd", "scaffold"])
def test_unaffected_runs_pool_although_the_old_one_lacks_keys(tmp_path, method):
    strategy = {"_target_": f"strategies.{method}"}
    method_folder(tmp_path, method, "seed=0", config={"strategy": strategy})
    new = {"strategy": strategy | {"drift_rate": None}, "redundancy": 0}
    method_folder(tmp_path, method, "seed=1", config=new)
    assert [group.size for group in report(tmp_path).groups] == [2]
