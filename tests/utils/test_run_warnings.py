"""Warnings are collected whatever the filters say, and their file stays small."""

import logging
import warnings

import pytest

from fedlocal.utils import run_warnings
from fedlocal.utils.run_warnings import (
    OVERFLOW,
    WarningLog,
    collect_warnings,
    suppress_warnings,
    warn,
)
from fedlocal.utils.warnings_file import UNREADABLE, read_warnings, store_warnings

log = logging.getLogger("fedlocal.somewhere")


def test_a_python_warning_keeps_its_category_and_place():
    with collect_warnings() as collected, pytest.warns(FutureWarning, match="old") as shown:
        warn("old", FutureWarning)
    assert collected.messages == {"old": "FutureWarning"}
    assert shown[0].filename == __file__


@pytest.mark.parametrize("chosen", [{}, {"message": "od"}, {"category": UserWarning}])
def test_only_a_specific_filter_hides_a_warning(chosen, caplog):
    run_warnings._log_new.cache_clear()
    with collect_warnings() as collected, warnings.catch_warnings(action="ignore"):
        warnings.filterwarnings("ignore", **chosen)
        warn("odd")
        warn("odd")
    assert collected.messages == {"odd": "UserWarning"}
    assert caplog.messages == ([] if chosen else ["odd"])


def test_a_trial_stores_only_what_it_shows(caplog):
    with collect_warnings() as collected, suppress_warnings():
        warn("hidden")
        log.warning("shown")
    assert [*collected.messages] == caplog.messages == ["shown"]


def test_a_script_without_handlers_still_sees_logged_warnings(monkeypatch, capsys):
    monkeypatch.setattr(logging.getLogger("fedlocal"), "handlers", [])
    monkeypatch.setattr(logging.getLogger("fedlocal"), "propagate", False)
    with collect_warnings():
        log.warning("during")
    log.warning("after")
    assert capsys.readouterr().err == "during\nafter\n"


def test_a_warning_of_every_round_leaves_room_for_others_across_resumes(tmp_path):
    for start in (0, 600):
        with collect_warnings():
            store_warnings(tmp_path, is_private=False, keeps_earlier=True)
            for number in range(start, start + 600):
                log.warning("round %d lacks %s", number, [*range(1 + number % 30)])
            log.warning("another one")
    assert [*read_warnings(tmp_path)][10:] == [OVERFLOW, "another one"]


def test_the_number_and_length_of_messages_are_bounded():
    messages = WarningLog({"a" * count + "b" * 3000: "log" for count in range(600)}).messages
    assert len(messages) == 501
    assert max(map(len, messages)) == 2000


@pytest.mark.parametrize("content", [b"", b"\xff\0", b"[]", b"{}", b'{"warnings": [1]}'])
def test_a_damaged_file_is_a_warning(content, tmp_path):
    (tmp_path / "warnings.json").write_bytes(content)
    assert [*read_warnings(tmp_path)] == [UNREADABLE]
