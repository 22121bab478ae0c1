"""The commands of the guide to sweeps give the tables that it shows."""

import re

import pytest

from tests.support.paths import ROOT
from tests.support.run_folders import find_warnings

pytestmark = [pytest.mark.slow, pytest.mark.integration]

ACCURACY = re.compile(r"\d+\.\d\d")
# Another processor may classify one of the 360 test examples otherwise. Both cells are rounded.
TOLERANCE_PERCENT = 100 / 360 + 0.01


def read_table(text):
    """Return the words and the accuracies of a Markdown table, without its bold marks."""
    rows = " ".join(line for line in text.splitlines() if line.startswith("| "))
    words = ACCURACY.sub("", rows).replace("*", "").split()
    return words, [float(number) for number in ACCURACY.findall(rows)]


def test_the_table_is_the_output_of_the_commands(run_as_user, tmp_path):
    page = (ROOT / "docs/sweeps/sweep.md").read_text()
    sweep, report = re.findall(r"^    (fedlocal(?:\\\n|.)*)", page, re.M)[:2]
    run_as_user(f"{sweep} device=cpu")
    run_as_user(report)
    stated_words, stated = read_table(re.search("<!-- sweep -->(.*?)<!-- end -->", page, re.S)[1])
    words, measured = read_table((tmp_path / "results.md").read_text())
    assert stated_words == words and len(stated) == 16
    assert stated == pytest.approx(measured, abs=TOLERANCE_PERCENT)
    assert find_warnings(tmp_path) == []


def test_the_ranking_is_the_output_of_its_command(cli, here):
    task = (ROOT / "docs/sweeps/sweep.md").read_text().partition("## Find the fastest")[2]
    command = re.search(r"^    fedlocal((?:\\\n|.)*)", task, re.M)[1].replace("\\", "")
    printed = cli(*command.split(), "device=cpu").out
    stated = re.search("```text\n(.*?)```", task, re.S)[1].splitlines()
    assert len(stated) == 8 and all(line in printed for line in stated)
