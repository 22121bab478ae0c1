from math import inf
from pathlib import Path

import pytest

from fedlocal import FinishedRun
from fedlocal.report.command import main
from fedlocal.report.selection.groups import has_grown_loss
from fedlocal.report.tabular.results import build_group_table, build_run_table
from fedlocal.report.tabular.table import to_html
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture
from tests.support.report.folders import cells, method_folder
from tests.support.report.tables import report


@pytest.mark.parametrize(
    ("train", "local", "expected"),
    [
        ((2.2, 19.2), (1.5, 9), True),
        ((2.2, 6), (1.5, 4), False),
        ((0.01, 0.1), (2.3, 0.1), False),
        ((2.2, 0.5), (0.05, 0.5), False),
        ((None, 5e6), (2.3, 4e6), True),
        ((None, None), (2.3, 4e6), True),
        ((-1, -2), (-1, -2), False),
        ((2.2, inf), (1.5, inf), False),
    ],
)
def test_a_loss_has_grown_if_it_ends_finite_and_far_above_its_start(train, local, expected):
    rows = [{"train_loss": a, "local_loss": b} for a, b in zip(train, local, strict=True)]
    assert has_grown_loss(FinishedRun(Path(), "", rows, {})) is expected


@pytest.mark.extended
@pytest.mark.usefixtures("no_drawing")
def test_tables_mark_a_grown_loss_and_never_call_it_a_tie(tmp_path):
    for method, losses in (("a", (0.1, 0.3)), ("b", (1.0, 67.0))):
        for seed, last in enumerate(losses):
            method_folder(tmp_path, method, f"seed={seed}", columns={"train_loss": (2, 1, last)})
    main([str(tmp_path), "--table", str(tmp_path / "t.md"), "--columns", "train_loss"])
    assert cells(tmp_path / "t.md")[1:] == [["a", "**0.2 ± 0.1**"], ["b", "34.0 ± 46.7 ‡"]]
    assert "far above its first value in run 3." in (tmp_path / "t.md").read_text()
    assert "67.0 ‡" in cells(tmp_path / "summary.md")[-1]
    assert r"46.7\rlap{$^\ddagger$}" in (tmp_path / "groups.tex").read_text()
    assert "‡" not in (tmp_path / "groups.csv").read_text()
    assert "46.7 ‡" in to_html(build_group_table(report(tmp_path)))
    assert "67.0 ‡" in to_html(build_run_table(report(tmp_path)))


@pytest.mark.extended
@pytest.mark.usefixtures("no_drawing")
def test_the_note_stands_only_under_tables_that_have_the_mark(tmp_path, capsys):
    for method in "ab":
        for lr, last in ((0.1, 0.5), (9, 67.0)):
            method_folder(tmp_path, method, f"lr={lr}", columns={"train_loss": (2, 1, last)})
    options = "--best lr --by train_loss --compare strategy --target 0.8 --html --table"
    main([str(tmp_path), *options.split(), str(tmp_path / "t.md")])
    assert "‡" not in capsys.readouterr().out
    assert [path.name for path in tmp_path.glob("*.md") if "‡" in path.read_text()] == [
        "summary.md"
    ]
    before, runs = (tmp_path / "report.html").read_text().split('<section id="runs">')
    assert "‡" not in before and "‡: the loss ended" in runs
