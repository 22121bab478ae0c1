"""The commands of the manual, shortened to two rounds, with the files that its pages show.

Those of paper.md and of the cross-validation run in full in test_paper_pages.py, those of
reproduce.md in tests/recipes, and those of gpu-box.md in test_gpu_box_page.py.
"""

import gzip
import re
import shlex
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from tests.support.real_data import find_real_data
from tests.support.run_folders import find_warnings

DOCS = Path(__file__).parents[2] / "docs"
GUIDES = ("start", "sweeps", "data", "methods", "run", "deploy")
REFERENCE = (
    "settings",
    "methods",
    "conventions",
    "formats",
    "execution",
    "reports",
    "examples",
    "resume",
    "client-optimizers",
)
ELSEWHERE = {"gpu-box.md", "paper.md", "reproduce.md"}
COMMAND = re.compile(r"(?:^    |\| `)(fedlocal(?:-report|-runs)?(?: (?:\\\n|[^`\n])*|$))", re.M)
PAGES = [
    page
    for page in (
        DOCS.parent / "README.md",
        *(page for folder in GUIDES for page in sorted((DOCS / folder).glob("*.md"))),
        *(DOCS / f"reference/{name}.md" for name in REFERENCE),
    )
    if page.name not in ELSEWHERE and COMMAND.search(page.read_text())
]

pytestmark = pytest.mark.slow


def write_files(page, folder):
    rng = np.random.default_rng(0)
    choices = {"hospital": [*"ABCD"], "sex": ["f", "m"], "outcome": ["well", "ill"]}
    columns = {name: rng.choice(values, 200) for name, values in choices.items()}
    patients = pd.DataFrame({"age": rng.normal(50, 9, 200), **columns})
    patients.to_csv(folder / "patients.csv", index=False)
    for block, name in re.findall(r"```python\n(# (\w+\.py)\n.*?)```", page, re.S):
        (folder / name).write_text(block)
    (folder / "mine.py").write_text(
        "\n".join(b for b in re.findall(r"```python\n(.*?)```", page, re.S) if "def " in b)
    )
    (folder / "input.txt").write_text(page * 2)
    (folder / "public.json").write_text("".join(re.findall(r'^    (\{"target".*)', page, re.M)))


@pytest.mark.parametrize("path", PAGES, ids=lambda path: f"{path.parent.name}-{path.stem}")
def test_page(path, run_as_user, tmp_path):
    page = path.read_text().partition("## Cross-validation over hospitals")[0]
    write_files(page, tmp_path)
    for line in COMMAND.findall(page):
        words = shlex.split(line.replace("\\\n", " "), comments=True)
        if words[0] == "fedlocal" and not re.search("rounds=|resume=|--cfg", line):
            words.append("rounds=2")
        run_as_user(shlex.join(words).replace("n_trials=30", "n_trials=2"), offline=False)
    if path.name == "README.md":
        assert find_warnings(tmp_path) == []


def test_the_recipe_of_vrl_sgd_gives_no_warning(cli, here):
    (raw := here / "data/MNIST/raw").mkdir(parents=True)
    for file in find_real_data("MNIST").glob("raw/*.gz"):
        (raw / file.stem).write_bytes(gzip.decompress(file.read_bytes()))
    page = (DOCS / "sweeps/reproduce.md").read_text()
    lines = re.findall(r"^ *fedlocal (.*experiment=vrl_sgd_paper.*)", page, re.M)
    assert len(lines) == 2
    for line in lines:
        assert cli(*line.split(), "rounds=1", "dataset.download=false").code == 0
    assert find_warnings(here) == []
