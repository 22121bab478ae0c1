"""Messages hide behind local steps only where a round does not wait for them."""

from dataclasses import dataclass, replace

import pytest

from fedlocal import Clock
from fedlocal.rounds.single_round import disable_unsupported_overlap
from fedlocal.slots import Timing
from fedlocal.slots.mixing import Median, WeightedMean
from strategies import choco_sgd, d_psgd, diloco, local_sgd
from tests.support.problems.least_squares import least_squares, simulate
from tests.support.strategies_in_conf import NAMES, strategy_of

pytestmark = pytest.mark.extended

# Methods whose rounds begin without the result of the one before.
LATE = {"choco_sgd", "cocod_sgd", "eager_diloco", "easgd", "overlap_local_sgd"}
CLOCK = Clock(seconds_per_step=0.1, latency_seconds=0.25, bandwidth_bytes=float("inf"))


def overlapped(strategy):
    return replace(strategy, timing=Timing.OVERLAPPED)


@dataclass(frozen=True)
class Mine(WeightedMean):
    """A user's mixing, of which nobody here knows what it does."""


@pytest.mark.parametrize("make", [diloco, local_sgd])
def test_a_mean_that_the_next_round_waits_for_is_timed_as_a_barrier(make, caplog):
    plain, hidden = (
        simulate(least_squares(), strategy, 3, clock=CLOCK)
        for strategy in (make(1e-2, 4), overlapped(make(1e-2, 4)))
    )
    assert (plain.params == hidden.params).all()
    seconds = [row["sim_seconds"] for row in hidden.history]
    assert seconds == pytest.approx([0.9, 1.8, 2.7])
    assert [record.overlapped for record in hidden.ledger.records] == [False] * 3
    (line,) = caplog.messages
    assert line.startswith("timing=overlapped is timed as a barrier: mixing=WeightedMean applies")


def test_a_mixing_of_a_user_keeps_its_clock(caplog):
    strategy = overlapped(replace(local_sgd(1e-2, 4), mixing=Mine()))
    last = simulate(least_squares(), strategy, 3, clock=CLOCK).history[-1]
    assert last["sim_seconds"] == pytest.approx(1.5) and caplog.messages == []


@pytest.mark.parametrize("name", NAMES)
def test_every_method_says_whether_it_waits(name):
    hidden = overlapped(strategy_of(name))
    assert disable_unsupported_overlap(hidden).timing is (
        Timing.OVERLAPPED if name in LATE else Timing.BARRIER
    )


def test_an_order_or_a_rule_may_decide_it():
    for strategy, waits in [
        (d_psgd(), True),
        (d_psgd(order="combine_then_adapt"), False),
        (choco_sgd(), False),
        (choco_sgd(order="compress_first"), True),
        (replace(local_sgd(), mixing=Median()), True),
    ]:
        assert (disable_unsupported_overlap(overlapped(strategy)).timing is Timing.BARRIER) == waits
