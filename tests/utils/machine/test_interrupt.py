"""Signals that arrive during a round: noted first, and then passed on to who listens to them."""

import signal
import threading
import time

import pytest

from fedlocal.utils.machine.interrupt import defer_signals

pytestmark = pytest.mark.extended


@pytest.fixture
def heard():
    """What the program that started the job hears of SIGUSR2."""
    found = []
    before = signal.signal(signal.SIGUSR2, lambda number, _: found.append(number))
    yield found
    signal.signal(signal.SIGUSR2, before)


def test_an_announced_end_is_passed_on_after_the_round(heard):
    with defer_signals() as held:
        signal.raise_signal(signal.SIGUSR2)
        # Slurm sends both.
        signal.raise_signal(signal.SIGTERM)
        assert held == [signal.SIGUSR2, signal.SIGTERM] and heard == []
    assert heard == [signal.SIGUSR2]


def test_a_signal_to_which_nobody_listens_keeps_its_effect():
    before = signal.getsignal(signal.SIGUSR1)
    with defer_signals():
        assert signal.getsignal(signal.SIGUSR1) == before == signal.SIG_DFL


def test_the_second_signal_ends_at_once():
    with pytest.raises(KeyboardInterrupt), defer_signals():
        signal.raise_signal(signal.SIGTERM)
        signal.raise_signal(signal.SIGINT)


def test_a_round_that_outlasts_half_of_the_warning_is_abandoned(heard):
    with pytest.raises(KeyboardInterrupt), defer_signals(warning_seconds=0.1):
        signal.raise_signal(signal.SIGUSR2)
        try:
            time.sleep(600)
        finally:
            # Before any cleanup, which may take longer than the scheduler waits.
            assert heard == [signal.SIGUSR2]
    assert heard == [signal.SIGUSR2]


def test_a_round_that_ends_in_time_leaves_no_timer(heard):
    before = {*threading.enumerate()}
    with defer_signals(warning_seconds=600):
        signal.raise_signal(signal.SIGUSR2)
        (timer,) = {*threading.enumerate()} - before
    timer.join(60)
    assert not timer.is_alive() and heard == [signal.SIGUSR2]
