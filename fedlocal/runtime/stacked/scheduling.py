"""Scheduling of stacked runs: each proceeds until its clients train, then all train at once.

A run is plain code. It waits in a greenlet, which is a call stack of its own within the thread: one
runs at a time, in a fixed order, and a signal or a setting of the thread reaches all of them.
"""

from collections.abc import Callable, Sequence
from contextvars import copy_context
from typing import Any, TypeVar

from greenlet import getcurrent, greenlet

T = TypeVar("T")


def run_in_lockstep(
    runs: Sequence[Callable[[], T]], answer: Callable[[list[Any]], list[Any]]
) -> list[T]:
    """Run functions in lockstep, answer their requests together, and return their results.

    Args:
        runs: Functions that call `submit_and_wait`.
        answer: Returns the answers to what the unfinished runs have asked, in order. An exception
            is raised where the run waits.

    Raises:
        BaseException: Exception of a run; the others end where they wait.
    """
    stacks = [_create_greenlet(run) for run in runs]
    results: dict[int, T] = {}
    answers: dict[int, Any] = dict.fromkeys(range(len(runs)))
    try:
        while answers:
            requests: dict[int, Any] = {}
            for index, response in answers.items():
                outcome = stacks[index].switch(response)
                if stacks[index].dead:
                    results[index] = outcome
                else:
                    requests[index] = outcome
            answers = dict(zip(requests, answer([*requests.values()]), strict=True))
    finally:
        for stack in stacks:
            if not stack.dead:
                stack.throw()
    return [results[index] for index in range(len(runs))]


def submit_and_wait(request: Any) -> Any:
    """Suspend the current run until its request is answered; None outside `run_in_lockstep`."""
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
