"""The manual as a whole: its lists, its numbers, and the pages that the code names."""

import csv
import re
from pathlib import Path

import pytest

from tests.support.run_folders import find_warnings
from tests.support.strategies_in_conf import NAMES

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"


def test_every_strategy_is_named():
    text = (DOCS / "reference/methods.md").read_text() + (DOCS / "methods/personal.md").read_text()
    named = re.findall(r"`(?:strategy=)?(\w+)`", text)
    assert not {*NAMES} - {*named}


@pytest.mark.extended
def test_pages_that_the_code_names_exist():
    folders = ("fedlocal", "strategies", "partitions", "conf", "hydra_plugins", "benchmarks")
    files = [
        f for name in folders for f in (ROOT / name).rglob("*") if f.suffix in (".py", ".yaml")
    ]
    named = {page for f in files for page in re.findall(r"\bdocs/[\w/-]+\.md", f.read_text())}
    assert "docs/deploy/deployment.md" in named
    assert [page for page in named if not (ROOT / page).is_file()] == []


def last_row(folder):
    with open(folder / "metrics.csv", newline="") as file:
        return {key: float(value) for key, value in [*csv.DictReader(file)][-1].items()}


@pytest.mark.integration
def test_the_columns_are_those_of_the_default_run(cli, here):
    out = cli("hydra.run.dir=run", "device=cpu").out
    page, row = (DOCS / "sweeps/results.md").read_text(), last_row(here / "run")
    assert out.splitlines()[0] in page
    assert find_warnings(here) == []
    table = page.partition("## The columns")[2].partition("## More")[0]
    stated = dict(re.findall(r"^\| `(\w+)` \| ([\d.]*) ?\|", table, re.M))
    assert [*stated] == [*row]
    for key, value in stated.items():
        assert not value or float(value) == pytest.approx(row[key], rel=0.01, abs=1e-3), key


@pytest.mark.integration
@pytest.mark.slow
def test_the_readmes_sweep(cli, here):
    page = (ROOT / "README.md").read_text()
    words = re.search(r"^    fedlocal (-m .*)", page, re.M)[1].split()
    assert cli(*words, "hydra.sweep.dir=sweep", "device=cpu").code == 0
    assert find_warnings(here) == []
    rows = [last_row(here / f"sweep/{job}") for job in range(6)]
    losses = [row["train_loss"] for row in rows]
    table = re.search("<!-- sweep -->(.*?)<!-- end -->", page, re.S)[1]
    stated = [float(number) for number in re.findall(r"\d+\.\d+", table)]
    assert stated[:6] == pytest.approx(losses, abs=2e-3)
    assert stated[6:] == [round(row["uplink_bytes"] / 1e6, 1) for row in rows[3:]]
    assert losses[4] < losses[3] and f"is {losses[5] / losses[3]:.1f} times as high" in page
