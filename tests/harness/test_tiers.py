"""The selection of tests: samples of families and of cross products, and the tiers."""

import subprocess
import sys

import pytest

from tests.support.choices import sample
from tests.support.paths import ROOT

NAMES = [f"method_{number}" for number in range(30)]
CASES = """
import pytest

def test_first(): pass

@pytest.mark.extended
def test_second(): pass

@pytest.mark.integration
def test_whole(): pass

@pytest.mark.each_value(keep=["0-a", "1-a"])
@pytest.mark.parametrize("letter", ["a", "b", "c", pytest.param("d", marks=pytest.mark.slow)])
@pytest.mark.parametrize("number", range(4))
def test_product(letter, number): pass
"""
# Collects with several commands in one process, which imports the settings of the suite once.
COLLECT = """
import sys, pytest
for arguments in sys.argv[1:]:
    common = ["-n0", "--collect-only", "-p", "tests.conftest", "-p", "no:cacheprovider"]
    pytest.main([*common, "-o", "testpaths=.", *arguments.split()])
    print("END")
"""


def by_default(values, keep=()):
    return {value for value in sample(values, 4, keep) if isinstance(value, str)}


def test_a_sample_depends_on_names_and_not_on_positions():
    chosen = by_default(NAMES)
    assert len(chosen) == 8 and by_default(reversed(NAMES)) == chosen
    assert len(chosen - by_default(["another", *NAMES])) <= 1


@pytest.mark.extended
def test_a_sample_also_keeps_named_values():
    other = min({*NAMES} - by_default(NAMES))
    assert by_default(NAMES, [other]) == by_default(NAMES) | {other}
    with pytest.raises(AssertionError, match="keep names no value"):
        sample(NAMES, 4, keep=["method_30"])


@pytest.mark.extended
def test_commands_select_their_tiers_and_cases(tmp_path, monkeypatch):
    (tmp_path / "test_cases.py").write_text(CASES)
    (tmp_path / "pyproject.toml").write_text((ROOT / "pyproject.toml").read_text())
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    command = [sys.executable, "-c", COLLECT, "", "test_cases.py", "-k test", "-m slow", "-m="]
    output = subprocess.check_output(command, cwd=tmp_path, text=True)
    default, by_path, by_name, slow, everything = (
        {line.partition("::")[2] for line in part.splitlines() if "::" in line}
        for part in output.split("END")[:-1]
    )
    assert by_path == by_name == default | {"test_second"} != default
    assert "test_first" in default and not slow & by_path
    assert everything == by_path | slow | {"test_whole"} and len(everything) == 3 + 16
    products = {name[-4:-1] for name in default - {"test_first"}}
    assert {"0-a", "1-a"} <= products and len(products) <= 4 + 2
    assert {*"".join(products)} == {*"0123-abc"}
