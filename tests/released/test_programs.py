"""Programs that follow the user docs of the latest release give that release's numbers.

A number that was wrong is corrected in `outputs.json`, with a line under Numerics in the changelog.
"""

import json
import re
import runpy
import warnings
from pathlib import Path

import pytest

from tests.support.initial_weights import portable_weights  # noqa: F401 - fixture
from tests.support.report.drawing import no_drawing  # noqa: F401 - a fixture

pytestmark = pytest.mark.extended

PROGRAMS = sorted(Path(__file__).parent.glob("*/programs/*.py"))
NUMBER = re.compile(r"-?\d+\.\d+(?:e[-+]?\d+)?")


@pytest.mark.usefixtures("portable_weights", "no_drawing")
@pytest.mark.parametrize("program", PROGRAMS, ids=lambda path: f"{path.parts[-3]}-{path.stem}")
def test_program(program, capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    with warnings.catch_warnings(action="ignore"):
        runpy.run_path(str(program), run_name="__main__")
    then = json.loads((program.parents[1] / "outputs.json").read_text())[program.stem]
    now = capsys.readouterr().out.splitlines()
    assert [NUMBER.sub("#", line) for line in now] == [NUMBER.sub("#", line) for line in then]
    for line, before in zip(now, then, strict=True):
        numbers = ([float(one) for one in NUMBER.findall(text)] for text in (line, before))
        assert next(numbers) == pytest.approx(next(numbers), rel=1e-10, abs=1e-10), before
