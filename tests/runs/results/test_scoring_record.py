"""Read scoring.json as editors save it, and name the remedy if it is damaged."""

import pytest

from fedlocal import Scoring
from fedlocal.runs.results.scoring_record import ScoringRecord, read_scoring_record
from fedlocal.utils.files.reading import FileRefused

RECORD = ScoringRecord(Scoring("multiclass", "logits", 255), 3)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_record_that_was_saved_on_windows_is_read(encoding, tmp_path):
    (tmp_path / "scoring.json").write_text(RECORD.to_json(), encoding=encoding, newline="\r\n")
    assert read_scoring_record(tmp_path) == RECORD


@pytest.mark.parametrize("text", ["", "{", "[]", '{"format": 6}'])
def test_a_damaged_record_is_refused_with_its_remedy(text, tmp_path):
    (tmp_path / "scoring.json").write_text(text)
    with pytest.raises(FileRefused, match=r"scoring\.json.*remove the file"):
        read_scoring_record(tmp_path)
