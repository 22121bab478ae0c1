"""The method and the commands of docs/methods/variant.md, at a small size."""

import json
import re
import runpy

import pandas as pd
import pytest

import strategies
from fedlocal.slots.compress import Identity
from tests.support.code_blocks import BLOCK
from tests.support.paths import ROOT
from tests.support.problems.least_squares import distance, least_squares, simulate

pytestmark = pytest.mark.extended

PAGE = (ROOT / "docs/methods/variant.md").read_text(encoding="utf-8")
(CODE,) = BLOCK.findall(PAGE)
SWEEP, COMPRESSED, DENSE, ON_FLOWER = (
    line.replace("steps=300", "steps=30 K=4 model=logistic").split()
    for line in re.findall(r"^    fedlocal (.*)", PAGE, re.M)
)
RESULTS = ("uplink_bytes", "downlink_bytes", "train_loss", "test_accuracy")


@pytest.fixture
def run(cli, here):
    (here / "mine.py").write_text(CODE, encoding="utf-8")

    def run(name, *arguments):
        assert cli(*arguments, f"hydra.run.dir={name}").code == 0
        return json.loads((here / name / "summary.json").read_text())

    return run


def test_without_leak_and_compression_it_is_vrl_sgd(run, here):
    leaky = runpy.run_path(str(here / "mine.py"))["leaky"]
    problem = least_squares()
    ours = simulate(
        problem, leaky(0.01, 3, leak=0, gain=1, uplink=Identity(), downlink=Identity()), 5
    )
    theirs = simulate(problem, strategies.vrl_sgd(0.01, 3, weights="examples"), 5)
    assert distance(ours.params, theirs.params) < 1e-12


def test_the_tuned_table_names_the_compressor(run, cli, here):
    small = [one.replace("0.03,0.1,0.3,1", "0.1,0.3").replace("0,1,2", "0") for one in SWEEP]
    outcome = cli(*small, "tune_seeds=1")
    assert outcome.code == 0
    assert (
        "downlink: identity (FedAvg, VRL-SGD), ErrorFeedback(LargestSigns) (leaky)" in outcome.out
    )
    fedavg, vrl_sgd, leaky = pd.read_csv(here / "sweep/groups.csv").uplink_bytes
    assert fedavg == vrl_sgd > 10 * leaky


def test_the_ablation_sends_dense_messages(run):
    compressed, dense = run("compressed", *COMPRESSED), run("dense", *DENSE)
    # Three rounds of four messages, each with a header and 650 floats.
    assert dense["uplink_bytes"] == dense["downlink_bytes"] == 12 * (32 + 4 * 650)
    assert compressed["uplink_bytes"] == 12 * (32 + 4 + 82 + 9)
    assert compressed["downlink_bytes"] < dense["downlink_bytes"] / 2


@pytest.mark.integration
@pytest.mark.parametrize(
    ("local", "remote"),
    [
        pytest.param(DENSE, ON_FLOWER, marks=pytest.mark.slow),
        (COMPRESSED, [*COMPRESSED, "runtime=flower"]),
    ],
    ids=["dense", "compressed"],
)
def test_flower_gives_the_same_run(local, remote, run):
    pytest.importorskip("ray")
    first, second = run("local", *local), run("remote", *remote)
    assert [second[key] for key in RESULTS] == pytest.approx([first[key] for key in RESULTS], 1e-5)
    assert second["choices"] == first["choices"] | {"runtime": "flower"}
