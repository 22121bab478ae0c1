"""Signals that arrive during a round: noted first, and then passed on to who listens to them."""

import signal

import pytest

from fedlocal.utils.interrupt import defer_signals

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
