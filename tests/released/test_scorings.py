"""Runs of 0.7 resume with the right scores, and warn only if their scores were wrong."""

import shutil

import pytest

from tests.released.stored_scorings import IS_WRONG, resume
from tests.support.released import find_stored
from tests.support.scoring.runs import assert_right
from tests.support.scoring.usual_pairs import PAIRS

pytestmark = pytest.mark.extended

STORED = find_stored("f736fdd/scorings")


@pytest.mark.parametrize(("name", "kind"), IS_WRONG)
def test_a_resume_corrects_the_scores(name, kind, tmp_path, caplog):
    shutil.copytree(STORED, tmp_path / "runs")
    resume(name, kind, tmp_path / "runs", 2)
    result = resume(name, kind, tmp_path / "runs", 3)
    assert_right(result, PAIRS[name])
    assert caplog.text.count("the scores change from round 2 on") == IS_WRONG[name, kind]
    assert result.summary()["scoring"]["first_round"] == 1 + IS_WRONG[name, kind]
    assert result.summary().get("test_r2") is None
