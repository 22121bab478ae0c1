from contextvars import ContextVar
from functools import partial

import pytest

from fedlocal.runtime.stacked.batched_runtime import run_in_lockstep, submit_and_wait

pytestmark = pytest.mark.extended

SETTING = ContextVar("setting", default="of nobody")


def asks(name, times):
    return [submit_and_wait((name, turn)) for turn in range(times)]


def echo(questions):
    return [f"{name}{turn}" for name, turn in questions]


def test_questions_of_all_that_still_run_are_answered_together():
    asked = []

    def answer(questions):
        asked.append(questions)
        return echo(questions)

    results = run_in_lockstep(
        [partial(asks, "a", 3), partial(asks, "b", 0), partial(asks, "c", 2)], answer
    )
    assert results == [["a0", "a1", "a2"], [], ["c0", "c1"]]
    assert asked[:3] == [[("a", 0), ("c", 0)], [("a", 1), ("c", 1)], [("a", 2)]]


@pytest.mark.parametrize("error", [KeyError, KeyboardInterrupt])
def test_an_error_ends_all_and_the_others_clean_up(error):
    done = []

    def waits():
        try:
            asks("w", 2)
        finally:
            done.append("cleaned")

    def fails():
        submit_and_wait(("f", 0))
        raise error("lost")

    with pytest.raises(error, match="lost"):
        run_in_lockstep([waits, fails, waits], echo)
    assert done == ["cleaned"] * 2


def test_an_answer_that_is_an_error_is_raised_where_its_question_was_asked():
    def heeds():
        try:
            return asks("h", 2)
        except ValueError as error:
            return str(error)

    def answer(questions):
        return [ValueError("no") if name == "h" else "yes" for name, _ in questions]

    assert run_in_lockstep([heeds, partial(asks, "a", 1)], answer) == ["no", ["yes"]]


def test_runs_have_the_settings_around_them_and_keep_their_own():
    def sets(name):
        before = SETTING.get()
        SETTING.set(name)
        submit_and_wait((name, 0))
        return before, SETTING.get()

    SETTING.set("of all")
    assert run_in_lockstep([partial(sets, "a"), partial(sets, "b")], echo) == [
        ("of all", "a"),
        ("of all", "b"),
    ]


def test_outside_of_turns_nobody_answers():
    assert asks("a", 2) == [None, None]
