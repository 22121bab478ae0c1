"""The commands of the guides to a paper and to cross-validation, as they stand there.

`WRITE_GOLDEN=1 uv run pytest -m slow tests/docs/test_paper_pages.py`
renews their tables and figures.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from fedlocal import read_runs
from tests.support.real_data import find_real_data

DOCS = Path(__file__).parents[2] / "docs"
WRITE = bool(os.environ.get("WRITE_GOLDEN"))

pytestmark = pytest.mark.slow


def shell(lines, folder):
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    script = "\n".join(["set -e", *lines])
    done = subprocess.run(
        ["bash", "-c", script], cwd=folder, env=os.environ | {"PATH": path}, capture_output=True
    )
    assert done.returncode == 0, (done.stdout + done.stderr).decode()[-2000:]


def quote_notes(text):
    """Set a table's notes apart from the text of the guide."""
    table, _, notes = text.partition("\n\n")
    quoted = "".join(f"> {line}".rstrip() + "\n" for line in notes.splitlines())
    return f"{table}\n\n{quoted}\n"


def run_page(name, folder, tables, *more, heading=""):
    """Run the commands from a heading on, also for Markdown and SVG, and compare the tables."""
    page = (DOCS / name).read_text()
    lines = re.findall(r"^    (fedlocal.*)", page[page.index(heading) :], re.M)
    again = [line for line in lines if "results.tex" in line or "hospitals.tex" in line]
    again += [line for line in lines if ".pdf" in line and WRITE]
    others = [line.replace(".tex", ".md").replace(".pdf", ".svg") for line in again]
    shell([*lines, *others, *more], folder)
    for mark, file in tables.items():
        block = f"<!-- {mark} -->\n{quote_notes((folder / file).read_text())}<!-- end -->"
        renewed = re.sub(f"<!-- {mark} -->.*?<!-- end -->", lambda _, b=block: b, page, flags=re.S)
        # Another processor may decide on a test example otherwise, and so choose another rate.
        measured = r"†: .*|(?<=differ in learning rate), for example .*|[\d*†\s:>-]"
        shapes = [re.sub(measured, "", text) for text in (renewed, page)]
        assert WRITE or shapes[0] == shapes[1]
        page = renewed
    if WRITE:
        (DOCS / name).write_text(page)
        for figure in folder.rglob("*.svg"):
            shutil.copy(figure, DOCS / "figures")
    return page


def test_from_a_sweep_to_a_paper(tmp_path):
    tables = {"results": "results.md", "comparison": "sweep/comparison.md"}
    page = run_page("sweeps/paper.md", tmp_path, tables)
    assert len(read_runs([tmp_path / "sweep"])) == 70
    if shutil.which("pdflatex") is None:
        pytest.skip("needs pdflatex")
    (tmp_path / "paper.tex").write_text(re.findall(r"```latex\n(.*?)```", page, re.S)[0])
    shell(["pdflatex -halt-on-error -interaction=nonstopmode paper.tex"], tmp_path)
    assert "Overfull" not in (tmp_path / "paper.log").read_text()


def test_four_hospitals(tmp_path):
    shutil.copytree(find_real_data("heart_disease"), tmp_path / "heart")
    figure = "fedlocal-report study --figure roc.svg --y roc"
    heading = "## Cross-validation over hospitals"
    run_page("data/tables.md", tmp_path, {"hospitals": "hospitals.md"}, figure, heading=heading)
    assert len([*tmp_path.glob("study/*/coefficients.csv")]) == 20
