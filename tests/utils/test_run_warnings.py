"""Warnings are collected whatever the filters say, and their file stays small."""

import logging
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context

import pytest

from fedlocal.cli.check.report import _suppress_output
from fedlocal.runs.warnings_file import UNREADABLE_MESSAGE, read_warnings, start_saving_warnings
from fedlocal.utils import run_warnings
from fedlocal.utils.run_warnings import (
    OVERFLOW_MESSAGE,
    WarningLog,
    collect_warnings,
    get_logger,
    pop_pre_run_warnings,
    silence_warnings,
    suppress_warnings,
    warn,
)

log = logging.getLogger("fedlocal.somewhere")


def test_a_python_warning_keeps_its_category_and_place():
    with collect_warnings() as collected, pytest.warns(FutureWarning, match="old") as shown:
        warn("old", FutureWarning)
    assert collected.messages == {"old": "FutureWarning"}
    assert shown[0].filename == __file__


@pytest.mark.parametrize("chosen", [{}, {"message": "od"}, {"category": UserWarning}])
def test_only_a_specific_filter_hides_a_warning(chosen, caplog):
    run_warnings._log_first_occurrence.cache_clear()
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
            start_saving_warnings(tmp_path, owner_only=False, keep_existing=True)
            for number in range(start, start + 600):
                log.warning("round %d lacks %s", number, [*range(1 + number % 30)])
            log.warning("another one")
    assert [*read_warnings(tmp_path)][10:] == [OVERFLOW_MESSAGE, "another one"]


def test_the_number_and_length_of_messages_are_bounded():
    messages = WarningLog({"a" * count + "b" * 3000: "log" for count in range(600)}).messages
    assert len(messages) == 501
    assert max(map(len, messages)) == 2000


@pytest.mark.parametrize("content", [b"", b"\xff\0", b"[]", b"{}", b'{"warnings": [1]}'])
def test_a_damaged_file_is_a_warning(content, tmp_path):
    (tmp_path / "warnings.json").write_bytes(content)
    assert [*read_warnings(tmp_path)] == [UNREADABLE_MESSAGE]


@pytest.mark.parametrize("hiding", [("disabled", True), ("filters", [lambda record: False])])
def test_a_hidden_warning_is_formatted_like_a_shown_one(hiding, monkeypatch, caplog):
    monkeypatch.setattr(log, *hiding)
    with collect_warnings() as collected:
        get_logger(log.name).warning("%(name)s is odd", {"name": "x"})
        get_logger(log.name).warning("%d", "no number")
    assert [*collected.messages] == ["x is odd"]
    assert not caplog.records


@pytest.mark.parametrize("trial", [_suppress_output, silence_warnings])
def test_a_silent_trial_neither_stores_nor_uses_up_a_warning(trial, caplog):
    run_warnings._log_first_occurrence.cache_clear()
    with collect_warnings() as collected:
        with trial():
            run_warnings.log_warning_once(get_logger(log.name), "odd")
        assert not collected.messages
        run_warnings.log_warning_once(get_logger(log.name), "odd")
    assert [*collected.messages] == caplog.messages == ["odd"]


@pytest.fixture
def pool(monkeypatch):
    """A thread that starts at its first task, in a process without earlier runs."""
    monkeypatch.setattr(run_warnings, "_router", run_warnings._ThreadWarningRouter())
    with ThreadPoolExecutor(1) as pool:
        yield pool


def warn_in_new_thread(message):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(log.warning, message).result()


def collect_from_new_thread():
    with collect_warnings() as collected:
        warn_in_new_thread("odd")
    return [*collected.messages]


@pytest.mark.extended
def test_a_thread_warns_the_innermost_block(pool):
    with collect_warnings() as outer:
        assert collect_from_new_thread() == ["odd"]
    assert not outer.messages


def test_a_thread_of_unknown_origin_warns_no_run(pool):
    assert pool.submit(collect_from_new_thread).result() == []
    with collect_warnings() as collected:
        pool.submit(log.warning, "older than the run").result()
        assert Context().run(collect_from_new_thread) == []
    assert not collected.messages
    assert not pop_pre_run_warnings().messages


def test_a_private_thread_cannot_warn_the_next_run_through_a_new_thread(pool):
    with collect_warnings(is_private=True):
        pool.submit(log.warning, "secret").result()
    with collect_warnings() as collected:
        pool.submit(warn_in_new_thread, "secret").result()
    assert not collected.messages


def test_concurrent_warnings_all_reach_the_file(pool, tmp_path):
    messages = {"a" * count for count in range(1, 40)}
    with collect_warnings(), ThreadPoolExecutor(8) as threads:
        start_saving_warnings(tmp_path, owner_only=False, keep_existing=False)
        list(threads.map(run_warnings.record_warning, messages))
    assert read_warnings(tmp_path).keys() == messages
