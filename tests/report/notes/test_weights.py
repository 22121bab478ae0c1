"""A table marks equal client weights beside weighted methods."""

import csv

import pytest

from fedlocal.jobs.provenance import load_origin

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
    with (here / "s/results.csv").open(encoding="utf-8") as file:
        rows = [row for row in csv.DictReader(file) if "equal_weights" in row.get("caveats", "")]
    assert sorted({row["strategy"] for row in rows}) == marked


def test_the_pooled_baseline_of_a_recipe_with_equal_weights_stays_pooled(cli, here):
    grid = "strategy=local_sgd", "partition=dirichlet", "seed=0", "steps=2", "H=1", "K=2"
    assert cli("-m", "experiment=overlap", *grid, "baselines=true", "hydra.sweep.dir=s").code == 0
    weights = [load_origin(here / f"s/{job}").config["strategy"]["weights"] for job in (0, 1)]
    assert weights == ["uniform", "examples"]
