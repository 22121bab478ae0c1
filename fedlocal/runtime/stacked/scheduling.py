"""Scheduling of stacked runs: each proceeds until its clients train, then all train at once.

A run is plain code. It waits in a greenlet, which is a call stack of its own within the thread: one
runs at a time, in a fixed order, and a signal or a setting of the thread reaches all of them.
"""

from collections.abc import Callable, Sequence
from contextvars import Context, copy_context
from typing import Any, cast

from greenlet import getcurrent, greenlet


def run_in_lockstep[T](
    runs: Sequence[Callable[[], T]],
    answer_requests: Callable[[list[Any]], list[Any]],
    before_turn: Callable[[], None] = lambda: None,
) -> list[T]:
    """Run functions as coroutines whose requests are served together, and return their results.

    Each function runs until it calls `submit_and_wait` or returns. All pending requests are then
    answered in one call, and the functions continue. This lets a sweep batch its runs' training.

    Args:
        runs: The functions to run.
        answer_requests: Maps the list of pending requests to their answers. An answer that is an
            exception is raised in the waiting function.
        before_turn: Called with a function's context variables, before that function continues.

    Raises:
        BaseException: Any exception of a function; the other functions are then aborted.
    """
    stacks = [_create_greenlet(run) for run in runs]
    results: dict[int, T] = {}
    answers: dict[int, Any] = dict.fromkeys(range(len(runs)))
    try:
        while answers:
            requests: dict[int, Any] = {}
            for index, response in answers.items():
                cast("Context", stacks[index].gr_context).run(before_turn)
                outcome = stacks[index].switch(response)
                if stacks[index].dead:
                    results[index] = outcome
                else:
                    requests[index] = outcome
            answers = dict(zip(requests, answer_requests([*requests.values()]), strict=True))
    finally:
        for stack in stacks:
            if not stack.dead:
                stack.throw()
    return [results[index] for index in range(len(runs))]


def submit_and_wait(request: Any) -> Any:
    """Pass a request to `run_in_lockstep`, suspend the caller, and return the answer.

    An answer that is an exception is raised. Outside `run_in_lockstep`, None is returned at once.
    """
    scheduler = getcurrent().parent
    answer = None if scheduler is None else scheduler.switch(request)
    if isinstance(answer, Exception):
        raise answer
    return answer


def _create_greenlet(run: Callable[[], Any]) -> greenlet:
    """Create an unstarted greenlet that calls `run` with a copy of the context variables."""
    # The first switch passes a value too, which the run ignores.
    stack = greenlet(lambda start: run())
    stack.gr_context = copy_context()
    return stack
