import re
import shutil
import subprocess
from itertools import product

import pytest

from fedlocal.report.tabular.results import build_paper_tables
from fedlocal.report.tabular.table import Cell, Column, Table, to_latex
from tests.support.report.folders import method_folder
from tests.support.report.tables import report


@pytest.fixture(scope="module")
def latex(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sweep")
    grid = product(("fedavg", "double_compression"), (4, 8), (5, 20), (0.1, 1), (0, 1))
    for number, (method, clients, period, alpha, seed) in enumerate(grid):
        settings = f"K={clients} H={period} partition.alpha={alpha} seed={seed}".split()
        method_folder(folder, method, *settings, accuracies=(number / 100,))
    tables = build_paper_tables(report(folder), pivot_keys=["K", "H", "partition.alpha"])
    return to_latex(tables.results)


@pytest.mark.extended
def test_each_value_stays_below_its_headings(latex):
    parts = latex.split(r"\midrule[\heavyrulewidth]")
    for part, clients, first in zip(parts, (4, 8), (5, 85), strict=True):
        assert rf" & \multicolumn{{4}}{{c}}{{K = {clients}}} \\" in part
        assert r" & \multicolumn{2}{c}{H = 5} & \multicolumn{2}{c}{H = 20} \\" in part
        assert "method" + " & alpha = 0.1 & alpha = 1" * 2 in part
        (row,) = re.findall("^FedAvg.*", part, re.M)
        assert re.findall(r"& (\S+)", row) == [f"0.{first + 20 * at:03}" for at in range(4)]


@pytest.mark.extended
@pytest.mark.skipif(shutil.which("pdflatex") is None, reason="needs pdflatex")
def test_three_keys_across_fit_a_page(latex, tmp_path):
    preamble = r"\documentclass{article}\usepackage[margin=1in]{geometry}\usepackage{booktabs}"
    (tmp_path / "a.tex").write_text(f"{preamble}\\begin{{document}}\n{latex}\\end{{document}}")
    command = ["pdflatex", "-interaction=batchmode", "a.tex"]
    subprocess.run(command, cwd=tmp_path, check=True, capture_output=True)
    assert "Overfull" not in (tmp_path / "a.log").read_text()


@pytest.mark.parametrize(
    ("width", "parts"),
    [
        (10, [[0, 1, 2, 3, 4]]),
        (20, [[0, 1, 2], [0, 3, 4]]),
        (40, [[0, 1], [0, 2], [0, 3], [0, 4]]),
        (90, [[0, 1, 2, 3, 4]]),
    ],
)
def test_a_table_is_divided_between_its_largest_groups_that_fit(width, parts):
    paths = [(), *product("ab", "xy")]
    first, *others = (Column("", [Cell(str(at) * width)], path) for at, path in enumerate(paths))
    rows = re.findall("^0.*", to_latex(Table([first], others)), re.M)
    assert [[int(cell[0]) for cell in row.split(" & ")] for row in rows] == parts
