"""The manual as a whole: its lists, its numbers, and the pages that the code names."""

import csv
import re
from pathlib import Path

import pytest
import yaml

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
def test_the_readmes_sweep(cli, here):
    page = (ROOT / "README.md").read_text()
    words = re.search(r"^    fedlocal (-m .*)", page, re.M)[1].split()
    assert cli(*words, "hydra.sweep.dir=sweep", "device=cpu").code == 0
    assert find_warnings(here) == []
    rows = [last_row(here / f"sweep/{job}") for job in range(6)]
    stated = re.search(r"Local SGD ends with a loss of ([\d.]+), .* with (0\.\d+)", page).groups()
    losses = [rows[2]["train_loss"], rows[5]["train_loss"]]
    assert [*map(float, stated)] == pytest.approx(losses, abs=2e-3)


def test_the_readme_has_the_losses_of_three_ideas():
    table = re.findall(
        r"^\| (.+) \| ([\d.]+) \| (0\.\d+) \| (0\.\d+) \|$", (ROOT / "README.md").read_text(), re.M
    )
    with open(DOCS / "evidence/findings/results/three_ideas_two_bit.csv", newline="") as file:
        # The last row of a curve replaces the earlier ones.
        ends = {
            (row["name"], row["redundancy"], row["metric"]): float(row["mean"])
            for row in csv.DictReader(file)
            if (row["K"], row["H"], row["partition.alpha"]) == ("8", "20", "0.1")
        }
    assert len(table) == 4
    for name, megabytes, *losses in table:
        assert float(megabytes) == round(ends[name, "0", "megabytes"], 1)
        for redundancy, loss in zip(("0", "0.25"), losses, strict=True):
            assert float(loss) == round(ends[name, redundancy, "train_loss"], 3)


def test_the_menu_follows_the_folders():
    menu = yaml.safe_load("nav:" + (ROOT / "mkdocs.yml").read_text().partition("\nnav:")[2])["nav"]
    folders = [{*re.findall(r"(\w+)/[\w/-]+\.md", str(section))} for section in menu[1:]]
    assert all(len(names) == 1 for names in folders)
    pages = [page.relative_to(DOCS) for page in DOCS.rglob("*.md")]
    assert sorted(name for (name,) in folders) == sorted({page.parts[0] for page in pages})


def test_the_source_files_that_contributors_are_told_of_exist():
    folders = "fedlocal", "strategies", "partitions", "hydra_plugins", "tests", "docs"
    files = [f"/{file.as_posix()}" for name in folders for file in (ROOT / name).rglob("*.py")]
    # The walk-throughs name files that their readers will add, and dashboard.py is Ray's.
    is_exempt = re.compile(r"NAME|mine|cyclic_median|dashboard").search
    for page in (ROOT / "CONTRIBUTING.md", *(DOCS / "contributing").rglob("*.md")):
        named = re.findall(r"`([\w/]+\.py)`", page.read_text(encoding="utf-8"))
        missing = [one for one in named if not any(file.endswith(f"/{one}") for file in files)]
        assert [one for one in missing if not is_exempt(one)] == [], page.name
