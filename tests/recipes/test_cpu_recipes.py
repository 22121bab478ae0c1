"""The two recipes that a CPU runs in minutes, on their real data."""

import csv
import json
import re
from pathlib import Path

import numpy as np
import pytest
import yaml

from fedlocal.config.build import build
from fedlocal.config.compose import compose
from tests.cli.conftest import cli, here  # noqa: F401

DATA = Path(__file__).parents[2].parent / "shared/data"


def data(name):
    if not (DATA / name).exists():
        pytest.skip(f"needs {DATA / name}")
    return DATA / name


def test_flamby_heart_is_within_the_published_spread(cli, here):  # noqa: F811
    path = f"dataset.path={data('heart_disease')}"
    outcome = cli("-m", "experiment=flamby_heart", path, "device=cpu", "hydra.sweep.dir=s")
    assert outcome.code == 0, outcome.err
    with (here / "s/published.csv").open() as file:
        rows = {row["strategy"]: row for row in csv.DictReader(file)}
    assert [*rows] == ["fedavg", "fedprox", "scaffold", "fedadam", "fedyogi"]
    for method, row in rows.items():
        assert row["n"] == "5" and abs(float(row["difference"])) < float(row["published_std"]), (
            method
        )


def test_mcmahan_mnist_has_the_papers_split_and_network(cli, here):  # noqa: F811
    given = f"experiment=mcmahan_mnist dataset.root={data('MNIST').parent} partition=shards"
    job = build(compose(given).cfg)
    assert len(job.simulation.start) == 199_210
    held = [job.labels[np.concatenate(chunks)] for chunks in job.partition.chunks]
    assert [len(labels) for labels in held] == [600] * 100
    # Nine of the 200 shards lie on the boundary between two digits.
    assert sum(len(set(labels)) > 2 for labels in held) <= 9
    inputs = job.simulation.clients.x
    assert (inputs.min(), inputs.max()) == (0, 1)
    assert "changed: rounds=2" in cli(*given.split(), "rounds=2", "hydra.run.dir=run").out
    summary = json.loads((here / "run/summary.json").read_text())
    assert summary["local_steps"] == 120 and summary["published"]["results"][0]["value"] == 664


def test_the_manual_has_every_published_result():
    root = Path(__file__).parents[2]
    page = (root / "docs/reproduce.md").read_text()
    for path in (root / "conf/experiment").glob("*.yaml"):
        if (block := yaml.safe_load(path.read_text()).get("published")) is None:
            continue
        (row,) = re.findall(rf"^\| `{path.stem}` .*", page, re.M)
        stated = {*map(float, re.findall(r"\d+\.?\d*", page if "table above" in row else row))}
        values = (one for source in block["sources"] for one in source["results"].values())
        assert {np.ravel(one)[0] for one in values} <= stated, path.stem
