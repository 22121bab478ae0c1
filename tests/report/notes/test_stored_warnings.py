"""A report lists each distinct warning once, as text."""

import shutil
import sys

import pytest

from fedlocal.report import command, write
from fedlocal.runs.warnings_file import write_warnings
from tests.support.report.folders import amended, run_folder

pytestmark = pytest.mark.extended


def test_warnings_are_grouped_and_escaped_and_private_ones_are_counted(
    tmp_path, monkeypatch, capsys
):
    for seed in range(3):
        folder = run_folder(tmp_path / str(seed), f"seed={seed}")
        messages = {f"{folder} has <odd>*x*\n": "UserWarning", f"row {'ABC'[seed]}!": "log"}
        messages["jobs that differ in correction do not share a batch"] = "log"
        write_warnings(folder, messages, owner_only=False)
    amended(tmp_path / "2", privacy={"epsilon": 1.0, "neighbours": "add or remove"})
    monkeypatch.setattr(write, "draw_training_curves", lambda *_: None)
    monkeypatch.setattr(sys, "argv", ["fedlocal-report", str(tmp_path), "--html"])
    command.main()
    assert (tmp_path / "warnings.md").read_text().splitlines() == [
        r"- runs 0, 1: UserWarning: the run has &lt;odd>\*x\*\\n",
        "- run 0: row A!",
        "- run 1: row B!",
        "- run 2: 2 warnings, which a private run keeps in warnings.json",
    ]
    printed = capsys.readouterr().err
    assert "row A!" in printed and "row C!" not in printed
    # The other runs may have the same clients.
    assert "row A!" not in (tmp_path / "report.html").read_text()
    shutil.rmtree(tmp_path / "2")
    command.main()
    page = (tmp_path / "report.html").read_text()
    assert page.count("&lt;odd&gt;") == 1 and "row A!" in page
