"""A table marks equal client weights beside weighted methods."""

import pytest

from fedlocal.jobs.provenance import load_origin
from fedlocal.report.report import ReportOptions, build_report
from fedlocal.report.runs import read_all_runs
from fedlocal.report.selection.groups import Caveat

pytestmark = pytest.mark.extended


@pytest.mark.parametrize(
    ("grid", "marked"),
    [
        ("strategy=vrl_sgd,d_pasgd", ["d_pasgd"]),
        ("strategy=d_psgd,d_pasgd", []),
        ("strategy=vrl_sgd,d_pasgd partition=iid", []),
        ("strategy=local_sgd strategy.weights=uniform,examples", []),
    ],
)
def test_equal_weights_of_unequal_clients_are_marked_beside_weighted_ones(cli, here, grid, marked):
    outcome = cli("-m", *grid.split(), "K=4", "H=1", "rounds=1", "hydra.sweep.dir=s")
    assert outcome.code == 0 and ("≡: equal client weights" in outcome.out) == bool(marked)
    groups = build_report(read_all_runs([here / "s"])[0], ReportOptions()).groups
    found = [one.settings["strategy"] for one in groups if Caveat.EQUAL_WEIGHTS in one.caveats]
    assert found == marked


def test_unstated_weights_are_one_setting_with_the_stated_default(cli, here):
    for seed, stated in enumerate([(), ("strategy.weights=examples",)]):
        assert cli("rounds=1", "H=1", f"seed={seed}", *stated, f"hydra.run.dir=s/{seed}").code == 0
    assert len(build_report(read_all_runs([here / "s"])[0], ReportOptions()).groups) == 1


def test_the_pooled_baseline_of_a_recipe_with_equal_weights_stays_pooled(cli, here):
    grid = "strategy=local_sgd", "partition=dirichlet", "seed=0", "steps=2", "H=1", "K=2"
    assert cli("-m", "experiment=overlap", *grid, "baselines=true", "hydra.sweep.dir=s").code == 0
    weights = [load_origin(here / f"s/{job}").config["strategy"]["weights"] for job in (0, 1)]
    assert weights == ["uniform", "examples"]
